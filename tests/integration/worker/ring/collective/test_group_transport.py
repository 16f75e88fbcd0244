"""Tests for one step reduced over a process group by two workers: results and error reports."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from reknit.network.links.connect_neighbors import MembershipChangedError
from reknit.network.links.link import Link, LinkBroken

from reknit.events import Range
from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.reduction import flat_layout
from reknit.worker.reduction.flat_layout import SchemaMismatch, Section, Shape, TensorSpec
from reknit.worker.reduction.link_monitor import LinkMonitor
from reknit.worker.ring.collective import group_transport, process_groups
from reknit.worker.ring.collective.all_reduce import (
    ControlCallbacks,
    Reduction,
    ReductionBuffers,
    RingRoute,
)
from reknit.worker.ring.collective.group_transport import GroupTransport, ProcessGroupUnusable
from reknit.worker.ring.collective.local_gradients import LocalGradients
from reknit.worker.ring.collective.step_agreement import StepDecision, StepRequests
from support.ring.pairs import pair
from support.scripts.over_gloo import Backend

W, V = (
    flat_layout.pack_schema([TensorSpec(name, "float32", (size,))])
    for name, size in (("w", 100), ("v", 20))
)
SHAPE = Shape(
    (Section("f4", 0, 400, gradients=True), Section("f8", 400, 424), Section("raw", 424, 440)), W
)
OTHER = Shape(
    (Section("f4", 0, 80, gradients=True), Section("f8", 80, 104), Section("raw", 104, 120)), V
)
OWNERS = (Range(worker="a", first=0, end=1), Range(worker="b", first=1, end=3))


class WorkerPair:
    """Two connected workers, each with its own transport."""

    def __init__(self, make: Callable[..., Any] = Backend) -> None:
        self.moved = False
        (a1, b1), (b2, a2) = pair(), pair()
        self.links = [
            (Link(a2, "previous", 1, lambda: None), Link(a1, "next", 1, lambda: None)),
            (Link(b1, "previous", 1, lambda: None), Link(b2, "next", 1, lambda: None)),
        ]
        self.transports = [
            GroupTransport(torch.device("cpu"), make, lambda: self.moved) for _ in range(2)
        ]

    def work(self, rank: int, shape: Shape = SHAPE) -> Reduction:
        buffers = {number: slot(number, shape) for number in ((0,), (1, 2))[rank]}
        mine = [
            SlotSum(n, n + 1, b, torch.from_numpy(b[: shape.gradient_bytes]))
            for n, b in buffers.items()
        ]
        return Reduction(
            step=5,
            slots=3,
            route=RingRoute(
                position=rank, last_position=1, size=2, slots_before=rank, local_slots=rank + 1
            ),
            previous=self.links[rank][0],
            following=self.links[rank][1],
            chain=77,
            gradients=LocalGradients(wait_for_sums=lambda: mine, own_shape=lambda: shape),
            control=ControlCallbacks(
                requests=lambda: StepRequests(chain=77),
                decide=lambda requests: StepDecision(owners=OWNERS, chain=requests.chain),
            ),
            buffers=ReductionBuffers(SHAPE, 2),
        )

    def reduce(self, works: list[Reduction]) -> list[Any]:
        """Run both reductions and return each worker's result or exception."""
        answers: list[Any] = [None, None]

        def one(rank: int) -> None:
            try:
                answers[rank] = self.transports[rank].reduce(works[rank])
            except Exception as error:  # noqa: BLE001 - the test inspects the exception
                answers[rank] = error
                self.links[rank][1].abort() if not isinstance(
                    error, LinkBroken | ProcessGroupUnusable
                ) else None

        threads = [threading.Thread(target=one, args=(rank,), daemon=True) for rank in range(2)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(30)
            assert not thread.is_alive()
        return answers

    def close(self) -> None:
        for transport in self.transports:
            transport.close()
        for links in self.links:
            for link in links:
                link.close()


def slot(number: int, shape: Shape) -> np.ndarray:
    rng = np.random.default_rng(number)
    made = np.zeros(shape.nbytes, np.uint8)
    for section in shape.sections[:2]:
        numbers = made[section.start : section.end].view(section.dtype)
        numbers[:] = rng.standard_normal(len(numbers))
    return made


def reference_sum(shape: Shape) -> np.ndarray:
    slots, result = [slot(number, shape) for number in range(3)], shape.empty()
    result[:] = slots[0]
    for section in shape.sections[:2]:
        total = result[section.start : section.end].view(section.dtype)
        for later in slots[1:]:
            total += later[section.start : section.end].view(section.dtype)
    return result


def result_of(work: Reduction) -> np.ndarray:
    assert work.buffers.on_device is not None
    return np.concatenate(
        [work.buffers.on_device.numpy(), work.result[work.shape.gradient_bytes :]]
    )


@pytest.fixture
def workers() -> Iterator[WorkerPair]:
    made = WorkerPair()
    yield made
    made.close()


def test_result_and_hash_match_reference_reduction(workers: WorkerPair) -> None:
    for _ in range(2):  # The second iteration reuses the process group.
        works = [workers.work(0), workers.work(1)]
        first, second = workers.reduce(works)
        assert first == second
        assert all(np.array_equal(result_of(work), reference_sum(SHAPE)) for work in works)
        assert first[1] == group_transport.rolling_hash(77, SHAPE, reference_sum(SHAPE))


def test_schema_can_change_when_all_workers_agree(workers: WorkerPair) -> None:
    works = [workers.work(0, OTHER), workers.work(1, OTHER)]
    first, second = workers.reduce(works)
    assert first == second
    assert all(np.array_equal(result_of(work), reference_sum(OTHER)) for work in works)


def test_differing_schemas_raise_schema_mismatch(workers: WorkerPair) -> None:
    workers.transports[0].reduce = lambda work: work.assemble()  # type: ignore[method-assign]
    answers = workers.reduce([workers.work(0, OTHER), workers.work(1)])
    assert isinstance(answers[1], SchemaMismatch)


def test_group_becomes_unusable_after_repeated_failures_with_healthy_links(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(group_transport, "DIAGNOSIS_TIMEOUT", 0.05)

    def make(*_: Any) -> None:
        raise RuntimeError("no response\nC++ stack trace")

    workers = WorkerPair(make)
    try:
        for _ in range(group_transport.MAX_FAILURES - 1):
            answers = workers.reduce([workers.work(0), workers.work(1)])
            assert [str(a) for a in answers] == [
                "link to the previous worker: process group: no response"
            ] * 2
        answers = workers.reduce([workers.work(0), workers.work(1)])
        assert all(
            isinstance(a, ProcessGroupUnusable)
            and "3 times in a row" in str(a)
            and "firewall" in a.hint
            for a in answers
        )
    finally:
        workers.close()


def test_stalled_reduction_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_transport, "DIAGNOSIS_TIMEOUT", 0.05)
    monkeypatch.setattr(process_groups, "EXCHANGE_TIMEOUT", 2.0)
    over = threading.Event()
    workers = WorkerPair(lambda *args: Backend(*args, tick=lambda _: over.wait(20) and None))
    try:
        works = [workers.work(0), workers.work(1)]
        answers = workers.reduce(works)
        assert all(
            isinstance(a, LinkBroken) and "timed out after 2 s" in str(a) for a in answers
        ), answers
    finally:
        over.set()
        workers.close()


def test_closed_neighbor_link_is_reported_as_cause(workers: WorkerPair) -> None:
    workers.reduce([workers.work(0), workers.work(1)])
    threading.Timer(0.1, lambda: [link.close() for link in workers.links[1]]).start()
    with pytest.raises(LinkBroken, match="closed by the peer"):
        workers.transports[0].reduce(workers.work(0))


def test_membership_change_interrupts_waiting_call() -> None:
    a, b = pair()
    moved = threading.Event()
    link = Link(a, "previous", 1, lambda: None)
    watch = LinkMonitor(link, None, moved.is_set)
    try:
        late: list[int] = []
        go = threading.Event()
        threading.Timer(0.05, moved.set).start()
        with pytest.raises(MembershipChangedError):
            watch.run_in_thread(lambda: int(go.wait(20)), on_late_result=late.append)
        go.set()
        deadline = threading.Event()
        while not late:
            assert not deadline.wait(0.01)
        moved.clear()
        assert watch.run_in_thread(lambda: 3) == 3
        with pytest.raises(ZeroDivisionError):
            watch.run_in_thread(lambda: 1 // 0)
    finally:
        watch.close()
        link.close()
        b.close()
