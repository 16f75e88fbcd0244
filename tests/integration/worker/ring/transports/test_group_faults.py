"""Tests that the gloo transport loses no step when a worker process dies or hangs in any phase of
an all-reduce.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from support.scripts.on_device import plain_loop
from support.worker_group import WorkerGroup

pytestmark = pytest.mark.slow

WORKERS = ("w0", "w1", "w2")
BLOCK_SIZE = 4
"""The workers own 3, 3 and 2 slots, so both blocks are divided between two workers."""
STEP = 9
"""A step with eight full micro-batches."""
EACH_FAULT = pytest.mark.parametrize("fault", ["dies", "hangs"])


@pytest.fixture
def group(endpoint: Endpoint, tmp_path: Path) -> Iterator[WorkerGroup]:
    script = "support.scripts.transport_phases:train"
    with WorkerGroup(
        endpoint, tmp_path, script, device="cpu", block_size=BLOCK_SIZE, hold_step=STEP
    ) as group:
        group.transport, group.verifies = "gloo", True
        yield group


def others(victim: str) -> list[str]:
    return [worker for worker in WORKERS if worker != victim]


def fail_and_evict(group: WorkerGroup, victim: str, fault: str) -> None:
    """Kill or stop a worker.

    A stopped worker keeps its connections open until the end of the test.
    """
    if fault == "dies":
        group.kill(victim)
    else:
        os.kill(group.processes[victim].pid, signal.SIGSTOP)
    group.world(*others(victim))


def assert_matches_plain_loop(group: WorkerGroup, workers: Sequence[str]) -> None:
    assert group.finish(*workers) == dict.fromkeys(
        workers, plain_loop(group.options["device"], BLOCK_SIZE)
    )


@EACH_FAULT
@pytest.mark.parametrize(
    ("phase", "step", "victim"),
    [
        ("start", STEP, "w1"),
        ("rendezvous", 0, "w0"),  # A ring creates its process group in its first step.
        ("connect", 0, "w1"),
        ("partial_sums", STEP, "w1"),
        ("reduced_buckets", STEP, "w2"),
        ("trailer", STEP, "w0"),
        ("vote", STEP, "w0"),
    ],
)
def test_survivors_match_plain_loop_when_a_peer_fails(
    group: WorkerGroup, phase: str, step: int, victim: str, fault: str
) -> None:
    """Only the victim blocks.

    The survivors report that they have entered the phase, and then wait for the victim.
    """
    group.want(*WORKERS, point=phase)
    group.go(*others(victim), point=phase)
    group.start(*WORKERS, hold_step=step)
    group.world(*WORKERS)
    group.held(*WORKERS, point=phase)
    fail_and_evict(group, victim, fault)
    assert_matches_plain_loop(group, others(victim))
