"""A ring with ``--transport nccl`` gets the weights of a plain loop when a worker fails in any
phase of a sum.
"""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import RingBroken
from support.scripts.on_device import plain_loop
from support.worker_group import WorkerGroup

pytestmark = [pytest.mark.slow, pytest.mark.gpu(3)]

WORKERS = ("w0", "w1", "w2")
BLOCK_SIZE = 4
"""The workers own 3, 3 and 2 slots, so both blocks are divided between two workers."""
FIRST, LATER = 0, 9
"""The step that creates the group and loads the kernels, and a later one."""


@pytest.fixture
def group(endpoint: Endpoint, tmp_path: Path) -> Iterator[WorkerGroup]:
    script = "support.scripts.transport_phases:train"
    with WorkerGroup(
        endpoint, tmp_path, script, device="cuda", block_size=BLOCK_SIZE, linger=1.0
    ) as group:
        group.transport, group.verifies = "nccl", True
        group.env |= {"CUDA_EMULATOR_STRICT_ABORT": "1", "CUDA_EMULATOR_LAZY_LOADING": "1"}
        yield group


def start(group: WorkerGroup, victim: str, phase: str, **options: int) -> None:
    group.want(victim, point=phase)
    group.start(*WORKERS, **options)
    group.world(*WORKERS)


def assert_survivors_match_plain_loop(group: WorkerGroup, victim: str) -> None:
    survivors = [worker for worker in WORKERS if worker != victim]
    group.world(*survivors)
    expected = plain_loop("cuda", BLOCK_SIZE)
    first, second = group.finish(*survivors).values()
    assert first == expected
    assert second == dict(list(expected.items())[-len(second) :])  # It may have joined later.


@pytest.mark.parametrize(
    ("phase", "step", "victim"),
    [
        ("rendezvous", FIRST, "w0"),
        ("connect", FIRST, "w0"),  # The other ranks find each other through rank 0.
        ("connect", FIRST, "w1"),
        ("first_transfer", FIRST, "w1"),
        ("launched", FIRST, "w0"),
        ("start", LATER, "w0"),
        ("partial_sums", LATER, "w1"),
        ("reduced_buckets", LATER, "w2"),
        ("trailer", LATER, "w0"),
    ],
)
def test_survivors_match_plain_loop_when_a_peer_is_killed(
    group: WorkerGroup, phase: str, step: int, victim: str
) -> None:
    start(group, victim, phase, hold_step=step)
    group.held(victim, point=phase)
    group.kill(victim)
    assert_survivors_match_plain_loop(group, victim)


@pytest.mark.parametrize(("phase", "step"), [("initializing", FIRST), ("transferring", LATER)])
def test_survivors_match_plain_loop_when_a_peer_dies_inside_nccl(
    group: WorkerGroup, phase: str, step: int
) -> None:
    start(group, "w1", phase, hold_step=step)
    group.until(lambda: group.processes["w1"].exitcode is not None)
    assert group.processes["w1"].exitcode == -signal.SIGKILL, group.diagnostics()
    assert_survivors_match_plain_loop(group, "w1")


def test_survivors_match_plain_loop_when_a_sum_exceeds_the_launch_queue(group: WorkerGroup) -> None:
    """The sum has more than 1,000 buckets, and CUDA queues about 1,000 launches."""
    start(group, "w0", "partial_sums", hold_step=LATER, bucket_bytes=512)
    group.held("w0", point="partial_sums")
    group.kill("w0")
    assert_survivors_match_plain_loop(group, "w0")


@pytest.mark.parametrize(("phase", "step"), [("connect", FIRST), ("partial_sums", LATER)])
def test_survivors_match_plain_loop_when_a_peer_freezes(
    group: WorkerGroup, phase: str, step: int
) -> None:
    """The connections of a stopped process stay open, so NCCL reports no error."""
    start(group, "w1", phase, hold_step=step)
    group.held("w1", point=phase)
    os.kill(group.processes["w1"].pid, signal.SIGSTOP)
    assert_survivors_match_plain_loop(group, "w1")


@pytest.mark.parametrize(("phase", "victim"), [("connect", "w2"), ("launched", "w0")])
def test_survivors_match_plain_loop_when_the_first_sum_with_a_joining_worker_fails(
    group: WorkerGroup, phase: str, victim: str
) -> None:
    group.want(victim, point=phase)
    group.start(*WORKERS, hold_step=FIRST, hold={"w0": (2, 1)})
    group.world("w0", "w1")
    group.held("w0")
    group.world(*WORKERS, planned=True)
    group.go("w0")
    group.held(victim, point=phase)
    group.kill(victim)
    assert_survivors_match_plain_loop(group, victim)


def test_error_names_the_cause_when_workers_share_a_gpu(group: WorkerGroup) -> None:
    workers = "a0", "b0"  # The last digit selects the GPU.
    group.start(*workers, hold_step=FIRST, may_share_gpu=False)

    def error() -> str:
        return "".join(map(group.failure, workers))

    while not error():
        group.world(*workers)
        group.until(
            lambda: error() or any(e.generation == group.generation for e in group.of(RingBroken))
        )
    group.until(lambda: "ProcessGroupUnusable" in error())
    assert re.search("Duplicate GPU|using the same GPU", error())
    assert "firewall" not in error()
