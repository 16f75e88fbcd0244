"""Tests for scripts that break out of the training loop early, on all workers or on only some."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFinished, WorkerLeaving
from support.scripts.leavers import train
from support.worker_group import Gate, WorkerGroup

SCRIPT = "support.scripts.leavers:train"
JOINED = 250
"""A step by which the new worker has joined. See `add_third_worker`."""


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_all_workers_break_at_same_step(endpoint: Endpoint, tmp_path: Path, size: int) -> None:
    names = [f"w{number}" for number in range(size)]
    leaves = dict.fromkeys(("w0", "w1", "w2", "solo"), 7)
    step, baseline, _ = train(Gate(tmp_path, "solo"), leaves=leaves)
    with WorkerGroup(endpoint, tmp_path, SCRIPT, joins=False, leaves=leaves) as group:
        group.start(*names)
        group.world(*names)
        assert group.finish(*names) == {name: [7, baseline, name == "w0"] for name in names}
        group.until(lambda: len(group.of(WorkerFinished)) == size)
        assert {event.step for event in group.of(WorkerFinished)} == {8}
        assert len(group.worlds) == 1, "the ring must not break"
    assert step == 7


def add_third_worker(group: WorkerGroup, *ring: str) -> None:
    """Start w0 and w1, and then let w2 join. Until its admission, w0 does not pass step 10."""
    group.start("w0", "w1", hold={"w0": (10, 0)})
    group.world("w0", "w1")
    group.held("w0")
    group.start("w2")
    group.world(*ring)
    group.go("w0")
    group.until(lambda: group.caught_up("w2"))


@pytest.mark.slow
def test_joining_worker_stops_when_other_workers_break(endpoint: Endpoint, tmp_path: Path) -> None:
    leaves = {"w0": JOINED, "w1": JOINED}
    with WorkerGroup(
        endpoint, tmp_path, SCRIPT, joins=False, leaves=leaves, pause=0.005, epochs=200
    ) as group:
        add_third_worker(group, "w0", "w1", "w2")
        results = group.finish("w0", "w1", "w2")
        baseline = results["w0"][1]
        # The joining worker may or may not have left its loop when it learns that the others have.
        assert results.pop("w2") in ([-1, baseline, False], [JOINED, baseline, False])
        assert results == {"w0": [JOINED, baseline, True], "w1": [JOINED, baseline, False]}


@pytest.mark.slow
def test_joining_worker_that_breaks_alone_does_not_stop_others(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    leaves = {"w2": JOINED}
    with WorkerGroup(
        endpoint, tmp_path, SCRIPT, joins=False, leaves=leaves, pause=0.005, epochs=60
    ) as group:
        # Place w2 between two workers that continue, so that it has to forward their data.
        add_third_worker(group, "w0", "w2", "w1")
        group.until(lambda: any(e.worker == "w2" and e.idle for e in group.of(WorkerLeaving)))
        group.world("w0", "w1", planned=True)
        results = group.finish("w0", "w1", "w2")
        baseline = results["w0"][1]
        assert results["w0"] == [299, baseline, True]
        assert results["w1"] == [299, baseline, False]
        assert (results["w2"][0], results["w2"][2]) == (JOINED, False)
        assert {event.worker for event in group.of(WorkerFinished)} == {"w0", "w1"}
