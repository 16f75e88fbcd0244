"""Two hosts and one control plane: the path between the two is cut, and the control plane loses all it had stored."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.agents import until
from support.launchers import Place
from support.ring.breaks import record
from support.runs.hosts import Hosts, NoHosts
from support.runs.step_notes import START, calm
from support.runs.trainings import JOB, MEND, PLANE, Training

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Training]:
    try:
        with Hosts() as hosts:
            run = Training(Place(tmp_path_factory.mktemp("job")), hosts, ["a", "b"])
            try:
                run.begin()
                yield run
            finally:
                run.end()
    except NoHosts as error:
        pytest.skip(str(error))


def test_one_goes_on_when_the_path_between_them_is_cut_and_the_other_comes_back(two: Training) -> None:
    pids = {w: two.worker(w) for w in two.everybody}
    a, b = two.host("a"), two.host("b")
    at = two.now()
    two.hosts.cut(a, b)
    try:
        out = until(lambda: two.evicted(at), "somebody is put out", MEND)
        assert len(out) == 1
        seconds = two.mended(at, two.everybody - out)
        record("two hosts, path cut", seconds, level="hosts")
        print(f"one of two goes on {seconds:.1f} s after the path between them was cut")
    finally:
        two.hosts.heal(a, b)
    two.whole(two.now())
    assert {w: two.worker(w) for w in two.everybody} == pids, "a process was started anew"


def test_the_log_is_lost_and_the_next_death_is_mended(two: Training) -> None:
    before = {w: two.worker(w) for w in two.everybody}
    generation = two.world()["generation"]
    two.signal(signal.SIGKILL, *two.pids(PLANE))
    store = Path(two._home(PLANE)) / "up" / "broker"
    for kept in ("credentials.json", "port"):
        shutil.copy(store / kept, two.place.folder / kept)
    shutil.rmtree(store)
    store.mkdir()
    for kept in ("credentials.json", "port"):
        shutil.copy(two.place.folder / kept, store / kept)
    two.goes_on(two.everybody)
    two._events = None
    two.start_plane()
    worlds = two.event("world.changed", within=START, generation=generation)
    assert {m["worker"] for m in worlds["members"]} == two.everybody
    two.goes_on(two.everybody)
    killed = two.worker("b-0")
    at = two.signal(signal.SIGKILL, killed)
    record("a death after the log was lost", two.mended(at, ["a-0"]), level="hosts")
    two.whole(two.now())
    assert two.worker("a-0") == before["a-0"], "who lived stayed"
    status = two.json("status")
    assert (status["state"], status["progress"]["committed"] > 0) == ("running", True)
    ledger = two._start(PLANE, "ledger", "verify", "--job", JOB)
    assert ledger.wait() == 1
    assert "the log begins there" in ledger.shown


def test_after_all_of_it_every_step_is_the_calm_runs(two: Training) -> None:
    two.finish()
    steps = two.steps()
    expected = calm(two.place.folder / "calm", max(s.step for s in steps) + 1)
    assert [s for s in steps if s.digest != expected[s.step]] == []
    assert {s.step for s in steps} == set(expected)
