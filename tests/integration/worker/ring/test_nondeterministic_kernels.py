"""Tests that different gradients evict a worker only if its kernels are deterministic."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import JobInexact, RingBroken, WorkerDiverged, WorkerFailed, WorkerLeaving
from support.scripts.noisy_kernels import FAULT_STEP, train
from support.worker_group import WorkerGroup

pytestmark = pytest.mark.slow

SCRIPT = f"{train.__module__}:{train.__name__}"
Start = Callable[..., WorkerGroup]


@pytest.fixture
def start(endpoint: Endpoint, tmp_path: Path) -> Iterator[Start]:
    """Provide a function that starts a ring of workers that verify their weights and gradients."""
    with contextlib.ExitStack() as stack:

        def start_group(workers: int, numerics: Any = "strict", **options: Any) -> WorkerGroup:
            group = stack.enter_context(WorkerGroup(endpoint, tmp_path, SCRIPT, **options))
            group.verifies, group.numerics = True, numerics
            names = [f"w{number}" for number in range(workers)]
            group.start(*names)
            group.world(*names)
            return group

        yield start_group


def first_event(group: WorkerGroup, kind: Any) -> Any:
    group.until(lambda: group.of(kind))
    return group.of(kind)[0]


def assert_identical_weights(group: WorkerGroup, *names: str) -> None:
    assert len(set(group.finish(*names).values())) == 1


@pytest.mark.parametrize(
    ("workers", "options"),
    [
        (3, {"noise": "always"}),
        (3, {"noise": "rarely"}),
        (3, {"noise": "per process"}),
        (2, {"noise": "per process", "deterministic": True, "benchmark": True}),
        (2, {"noise": "per process", "device": "cpu", "numerics": "relaxed"}),
    ],
)
def test_mismatch_only_marks_the_run_when_gradients_are_inexact(
    start: Start, workers: int, options: dict[str, Any]
) -> None:
    group = start(workers, **options)
    assert_identical_weights(group, *group.processes)
    event = first_event(group, JobInexact)
    assert event.worker == ""
    assert "nondeterministic kernels" in event.difference
    assert len(group.of(JobInexact)) == 1
    assert not group.of(WorkerDiverged)
    assert not group.of(RingBroken)


@pytest.mark.parametrize("options", [{"deterministic": True}, {"device": "cpu"}])
def test_mismatch_evicts_the_worker_when_kernels_are_deterministic(
    start: Start, options: dict[str, Any]
) -> None:
    group = start(3, noise="per process", **options)
    event = first_event(group, WorkerDiverged)
    assert (event.worker, event.quantity) == ("w1", "gradient")
    group.world("w0", "w2")
    assert_identical_weights(group, "w0", "w2")
    assert not group.of(JobInexact)


def test_different_data_evicts_the_worker_when_the_run_is_marked(start: Start) -> None:
    group = start(3, noise="always", fault="data")
    event = first_event(group, WorkerDiverged)
    assert (event.worker, event.quantity) == ("w1", "data")
    assert event.step >= FAULT_STEP
    assert group.of(JobInexact)
    # The step before this audit may have used the wrong data, so the other workers roll back.
    group.until(lambda: sum(each.restarts for each in group.of(WorkerLeaving)) == 2)


def test_skipped_micro_batch_fails_the_worker_when_the_run_is_marked(start: Start) -> None:
    group = start(3, noise="always", fault="skip")
    failed = first_event(group, WorkerFailed)
    assert failed.worker == "w1"
    assert "skipped a micro-batch" in failed.error
    group.world("w0", "w2")
    assert_identical_weights(group, "w0", "w2")
    first_event(group, JobInexact)


def test_different_optimizer_step_is_detected_when_the_run_is_marked(start: Start) -> None:
    group = start(2, noise="always", fault="optimizer")
    assert "different weights" in first_event(group, WorkerFailed).error
