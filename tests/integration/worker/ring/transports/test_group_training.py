"""Tests for multi-process training that reduces gradients over a process group, with gloo standing
in for NCCL.

Every run must lose no step and be bitwise identical to a single worker over TCP.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import RingRecovered
from support.worker_group import WorkerGroup, alone

BASELINE, SCRIPT = "support.cases:train", "support.scripts.over_gloo:train"


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """Return the results of several cases for a single worker over TCP."""
    directory = tmp_path_factory.mktemp("alone")
    return {case: alone(BASELINE, directory, case=case) for case in ("many", "amp", "odd")}


@pytest.fixture
def group(endpoint: Endpoint, tmp_path: Path):
    with WorkerGroup(endpoint, tmp_path, SCRIPT, case="many") as group:
        group.transport = "gloo"
        yield group


def check(results: dict[str, Any], expected: dict[str, Any], whole: tuple[str, ...]) -> None:
    """Check that every recorded step matches `expected`, and that the workers in `whole` recorded
    all steps.
    """
    for worker, result in results.items():
        for step, reported in result["trail"].items():
            assert reported == expected["trail"][step], (worker, step)
        assert result["final"] == expected["final"], worker
        assert result["groups"], "gradients did not use a process group"
    for worker in whole:
        assert sorted(results[worker]["trail"]) == sorted(expected["trail"]), worker


@pytest.mark.parametrize("case", ["amp", "odd"])
@pytest.mark.slow
def test_nonfinite_gradients_and_unusual_dtypes_are_reduced(
    baseline: dict[str, Any], group: WorkerGroup, case: str
) -> None:
    """Cover Inf and NaN from an overflowing GradScaler, and double, complex, half and integer
    tensors.
    """
    names = ("w0", "w1", "w2")
    group.start(*names, case=case)
    group.world(*names)
    results = group.finish(*names)
    check(results, baseline[case], names)
    assert all(r["nonfinite"] == baseline[case]["nonfinite"] for r in results.values())
    assert bool(baseline[case]["nonfinite"]) == (case == "amp")


@pytest.mark.slow
def test_result_is_identical_after_failure_and_join(
    baseline: dict[str, Any], group: WorkerGroup
) -> None:
    group.start("w0", "w1", "w2", hold={"w1": (1, 1), "w2": (3, 0)})
    group.world("w0", "w1", "w2")
    group.held("w1")
    group.kill("w1")
    group.world("w0", "w2")
    group.held("w2")
    group.start("w3")
    group.world("w0", "w2", "w3")
    group.go("w2")
    check(group.finish("w0", "w2", "w3"), baseline["many"], ("w0", "w2"))
    assert group.of(RingRecovered)


@pytest.mark.slow
def test_training_continues_after_frozen_worker_is_evicted(
    baseline: dict[str, Any], group: WorkerGroup
) -> None:
    group.start("w0", "w1", "w2", hold={"w0": (2, 0), "w2": (5, 0)})
    group.world("w0", "w1", "w2")
    group.held("w0")
    pid = group.processes["w1"].pid
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    try:
        group.go("w0")
        group.world("w0", "w2")
        group.held("w2")
    finally:
        os.kill(pid, signal.SIGCONT)
    group.go("w2")
    check(group.finish("w0", "w2"), baseline["many"], ("w0", "w2"))


@pytest.mark.slow
@pytest.mark.parametrize("survivors", [("w0", "w2"), ("w2", "w0")])
def test_spare_takes_over_in_any_ring_order(
    baseline: dict[str, Any], group: WorkerGroup, survivors: tuple[str, ...]
) -> None:
    group.start("w0", "w1", "w2", hold={"w1": (3, 1)})
    group.world("w0", "w1", "w2", w2="spare")
    group.held("w1")
    group.kill("w1")
    group.world(*survivors)
    check(group.finish(*survivors), baseline["many"], survivors)
