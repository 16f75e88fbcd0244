"""A job that trains over a cluster of three brokers, and loses the one that leads its log in the middle of it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import statistics
import time
from pathlib import Path

import psutil
import pytest

from support.agents import until
from support.clusters import Cluster
from support.launchers import Place
from support.ring.breaks import record
from support.runs.step_notes import SCRIPT, STEPS_AN_EPOCH, Notes, all_calm, calm, together
from support.runs.trainings import PACE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

EPOCHS = 120
"""More than pass before the test lets the script go at full speed."""


@pytest.mark.parametrize("killed", [(), ("n-0",), ("n-0", "n-1")], ids=["nobody", "a worker", "all workers"])
def test_the_broker_that_leads_the_log_dies_and_the_run_ends_as_if_nothing_had_been(
    place: Place, tmp_path: Path, killed: tuple[str, ...]
) -> None:
    steps = tmp_path / "steps"
    steps.mkdir()
    notes = Notes(steps)
    (tmp_path / "brokers").mkdir()
    with Cluster(tmp_path / "brokers") as cluster:
        asyncio.run(cluster.formed())
        hosts = cluster.endpoint.url.replace("nats://", "")
        flags = ("--nats", f"nats://reknit:p-one@{hosts}", "--job", "t", "--node", "n", "--nproc-per-node", "2")
        save = ("--checkpoint-every-seconds", "1")
        script = str(place.script("train.py", SCRIPT))
        run = place.start(
            "run",
            *flags,
            *save,
            script,
            str(steps),
            str(PACE),
            str(EPOCHS),
            "-1",
            env=place.env | {"OMP_NUM_THREADS": "1"},
        )
        try:
            until(lambda: len({s.worker for s in notes.read() if s.step > 8}) == 2, "both train", 120.0)
            saved = until(lambda: place.json("checkpoints", "ls", "--job", "t"), "a checkpoint", 60.0)
            assert saved
            leader = asyncio.run(cluster.leader())
            pids = {s.worker: s.pid for s in notes.read()}
            cluster.kill(leader)
            for worker in killed:
                os.kill(pids[worker], signal.SIGKILL)
            assert asyncio.run(cluster.leader()) != leader
            known = max(s.step for s in notes.read())
            assert known < EPOCHS * STEPS_AN_EPOCH - 1, "the run was over before there was a new leader"
            until(lambda: _stored(place) > known, "steps that were committed after the election are on the log", 120.0)
            (steps / "go").touch()
            assert run.wait(180.0) == 0, run.shown
        except AssertionError as error:
            raise AssertionError(f"{error}\n{run.shown}") from None
        proof = place.json("ledger", "verify", "--job", "t")
        assert proof["ok"], proof
        assert proof["steps"] == EPOCHS * STEPS_AN_EPOCH
        worlds = [w["generation"] for w in place.json("status", "--membership", "--history", "--job", "t")]
        assert worlds == list(range(1, len(worlds) + 1))
    done = notes.read()
    expected = calm(tmp_path / "calm", EPOCHS * STEPS_AN_EPOCH)
    assert [s for s in done if s.digest != expected[s.step]] == []
    assert {s.step for s in done} == set(expected)
    assert len({(s.pid, s.step) for s in done}) == len(done), "a process completed a step twice"
    assert ({s.worker: s.pid for s in done} == pids) == (not killed)
    place.nothing_left()


def _stored(place: Place) -> int:
    """Steps whose commit the log has."""
    return int(place.json("status", "--job", "t")["progress"]["committed"])


def test_whichever_broker_is_killed_steps_go_on_and_a_death_is_mended(place: Place, tmp_path: Path) -> None:
    """Each one in turn with a worker, the leader first; then the leader alone. REKNIT_TIMES gets the pauses."""
    (tmp_path / "steps").mkdir()
    notes = Notes(tmp_path / "steps")
    place.env["REKNIT_NATS_SYSTEM_PASSWORD"] = "p-two"
    with Cluster(tmp_path) as cluster:
        asyncio.run(cluster.formed())
        flags = (f"--nats=nats://reknit:p-one@{cluster.endpoint.url.replace('nats://', '')}", "--job=t", "--node=n")
        place.start("run", *flags, "--nproc=3", str(place.script("train.py", SCRIPT)), "steps", "0.02", "9999", "-1")
        together(notes, 3)
        for behind, dies in ((0, True), (1, True), (2, True), (0, False)):
            until(lambda: all(r["current"] for r in asyncio.run(cluster.info())["cluster"]["replicas"]), "3", 120, 0.5)
            victim = (asyncio.run(cluster.leader()) + behind) % 3
            last = max((s for s in notes.read() if s.worker == "n-1"), key=lambda s: s.time)
            cluster.kill(victim)
            if dies:
                os.kill(last.pid, signal.SIGKILL)
            asyncio.run(cluster.leader())
            together(notes, 3)
            after = [s for s in notes.read() if s.worker == "n-0" and s.step >= last.step]
            assert (after[-1].generation > last.generation) == dies
            took = [b.time - a.time for a, b in itertools.pairwise(after)]
            world = next((s.time - last.time for s in after if s.generation > last.generation), None)
            what = f"{'a follower' if behind else 'the leader'} killed{' and a worker' * dies}, longest step"
            record(what, max(took), usual=statistics.median(took), next_world=world)
            cluster.start(victim)
        place.call("stop", "--job=t")
        assert place.json("ledger", "verify", "--job=t")["ok"]
    all_calm(notes, tmp_path)


def test_training_continues_when_a_node_dies_with_the_leader_of_the_log(place: Place, tmp_path: Path) -> None:
    """The surviving node needs a membership change, which waits for the election. REKNIT_TIMES gets the stall."""
    (tmp_path / "steps").mkdir()
    notes = Notes(tmp_path / "steps")
    script = (str(place.script("train.py", SCRIPT)), "steps", "0.02", "9999", "-1")
    place.env["REKNIT_NATS_SYSTEM_PASSWORD"] = "p-two"
    with Cluster(tmp_path) as cluster:
        asyncio.run(cluster.formed())
        nats = f"--nats=nats://reknit:p-one@{cluster.endpoint.url.replace('nats://', '')}"
        flags = (nats, "--job=t", "--nnodes=1:2", "--last-call=0")
        place.start("run", *flags, "--node=a", *script)
        together(notes, 1)
        node = psutil.Process(place.start("run", *flags, "--node=b", *script).pid)
        together(notes, 2)
        asyncio.run(cluster.whole())
        leader = asyncio.run(cluster.leader())
        processes = [node, *node.children(recursive=True)]
        generation, killed_at = max(s.generation for s in notes.read()), time.time()
        cluster.kill(leader)
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        resumed = until(lambda: [s.time for s in notes.read() if s.generation > generation], "the next world", 120.0)
        record("the leader and a node killed, first step of the next world", min(resumed) - killed_at)
        place.call("stop", "--job=t")
        assert place.json("ledger", "verify", "--job=t")["ok"]
    all_calm(notes, tmp_path)
