"""Workers run a script's processes between them, and all have what one worker alone finds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from reknit.core.events import CollectivesGiven, GivenByRank
from reknit.core.settings.child_process_env import Endpoint
from reknit.worker.torchrun_script.collectives.call_identity import numbered
from reknit.worker.torchrun_script.collectives.collective_input_exchange import SharedCall, runs
from reknit.worker.torchrun_script.collectives.process_group import Given
from support.crews import Crew, alone

SCRIPT = "support.scripts.evaluators:train"


@pytest.fixture(scope="module")
def right(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """What a world of one finds."""
    return alone(SCRIPT, tmp_path_factory.mktemp("alone"))


def test_each_process_is_run_once_and_taken_over_from_the_dead(right: Any, endpoint: Endpoint, tmp_path: Path) -> None:
    with Crew(endpoint, tmp_path, SCRIPT) as crew:
        crew.want("w1", place="middle 1")
        crew.start("w0", "w1", "w2")
        crew.world("w0", "w1", "w2")
        crew.held("w1", place="middle 1")
        crew.kill("w1")
        crew.world("w0", "w2")
        found = crew.finish("w0", "w2")
        given = crew.of(CollectivesGiven)
    names = {one.pop("run") for one in found.values()}
    assert len(names) == 1  # of the run, as process 0 has made it
    assert found == {"w0": right, "w2": right}
    calls = {one.call for one in given if "evaluate" in one.call}
    assert len(calls) == 3
    for call in calls:
        ranks = [part.rank for one in given if one.call == call for part in one.given if part.number == 0]
        assert sorted(set(ranks)) == list(range(5))


class Log:
    """A job's log of which nothing is heard yet."""

    def __init__(self) -> None:
        self.news, self.workers = 0, self
        self.posted: list[GivenByRank] = []
        self.is_heard = False

    def ranks(self) -> list[int]:
        return [0]

    def at_work(self) -> None: ...

    def post(self, call: str, step: int, given: list[GivenByRank]) -> None:
        self.posted += given

    def heard(self, call: str, number: int, size: int) -> dict[int, GivenByRank]:
        return {0: self.posted[0]} if self.is_heard else {}


def test_two_nodes_agree_on_what_process_0_has_said() -> None:
    """Before the first step each of them has a worker that is process 0."""
    log: Any = Log()
    calls = [SharedCall(log, "before", -1, me=0, size=4) for _ in range(2)]
    for said, call in enumerate(calls):
        call.give(0, 0, Given("broadcast", (torch.tensor(said),), "train.py:9"))
        assert not call.known(0)
        call.done()
    log.is_heard = True
    assert [call.known(0)[0].tensors[0].item() for call in calls] == [0, 0]


def test_who_runs_which() -> None:
    """Each itself; the rest is shared out; who is late is helped, but not who writes files."""
    for workers in ([0], [0, 1, 2], [2, 0], [3, 1]):
        for rank in range(8):
            assert sum(runs(rank, me, workers, 8, late=False) for me in workers) == 1
            by_all = all(runs(rank, me, workers, 8, late=True) for me in workers)
            assert by_all == (rank != 0 or len(workers) == 1)


def test_each_worker_is_another_process() -> None:
    assert numbered(["n-1", "n-0", "m-0"], "n-0", 8) == {"n-0": 0, "m-0": 1, "n-1": 2}
    assert numbered(["a", "b", "c", "d"], "b", 3) == {"b": 0, "a": 1, "c": 2, "d": 1}
