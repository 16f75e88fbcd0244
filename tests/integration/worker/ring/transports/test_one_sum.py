"""With nondeterministic kernels, a worker has one sum, and still uses each sample once."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import RingBroken
from reknit.worker.ring.transports.group import MAX_FAILURES
from support.worker_group import WorkerGroup

pytestmark = pytest.mark.slow

WORKERS = ("w0", "w1", "w2")
ALL_PATHS = pytest.mark.parametrize(
    ("device", "transport"),
    [
        ("fake", "tcp"),
        ("fake", "gloo"),
        pytest.param("cuda", "tcp", marks=pytest.mark.gpu(3)),
        pytest.param("cuda", "nccl", marks=pytest.mark.gpu(3)),
    ],
)


@pytest.fixture
def group(endpoint: Endpoint, tmp_path: Path) -> Iterator[WorkerGroup]:
    with WorkerGroup(endpoint, tmp_path, "support.scripts.one_sum:train", device="fake") as group:
        group.verifies, group.shared_memory = True, False
        yield group


def finish(group: WorkerGroup, *workers: str) -> list[tuple[int, str]]:
    """Check the weights, and return the number of terms and the place of each sum."""
    results = group.finish(*workers).values()
    assert all(result["is_exact"] for result in results)
    return [tuple(each) for result in results for each in result["sums"]]


@ALL_PATHS
@pytest.mark.parametrize(("victim", "point"), [("w0", "gate"), ("w1", "sum")])
def test_survivors_add_further_slots_to_their_sums(
    group: WorkerGroup, device: str, transport: str, victim: str, point: str
) -> None:
    group.transport = transport
    group.want(victim, point=point)
    group.start(*WORKERS, device=device, hold={victim: (5, 1)} if point == "gate" else None)
    group.world(*WORKERS)
    group.held(victim, point=point)
    group.kill(victim)
    survivors = [worker for worker in WORKERS if worker != victim]
    group.world(*survivors)
    assert set(finish(group, *survivors)) == {(1, "host" if transport == "tcp" else "device")}


@pytest.mark.parametrize("shared_memory", [False, True])
def test_worker_on_a_cpu_shares_a_ring_with_one_on_a_device(
    group: WorkerGroup, shared_memory: bool
) -> None:
    group.numerics, group.verifies, group.shared_memory = "relaxed", False, shared_memory
    group.start("w0")
    group.start("w1", device="cpu")
    group.world("w0", "w1")
    finish(group, "w0", "w1")


def test_each_generation_selects_its_transport(group: WorkerGroup) -> None:
    group.transport = "auto"
    group.start("w0", "w1", nccl="works")
    group.start("w2", hold={"w2": (5, 1)})  # It cannot use NCCL.
    group.world(*WORKERS)
    group.held("w2")
    group.kill("w2")
    group.world("w0", "w1")
    assert finish(group, "w0") == [(1, "host")] * 5 + [(1, "device")] * 7


def test_ring_continues_through_the_host_when_its_group_keeps_failing(group: WorkerGroup) -> None:
    group.transport = "auto"
    group.start("w0", "w1", nccl="fails")
    for _ in range(MAX_FAILURES):
        group.world("w0", "w1")
        group.until(
            lambda: sum(each.generation == group.generation for each in group.of(RingBroken)) == 2
        )
    group.world("w0", "w1")
    assert set(finish(group, "w0", "w1")) == {(1, "host")}
