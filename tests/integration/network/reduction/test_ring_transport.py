"""Workers on threads all-reduce through real servers.

The reference is a plain loop over the slots.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from reknit.network.links.link import Link, LinkBroken
from reknit.network.reduction.addition import Dtype

from harness.waiting import until
from reknit._utils.large_buffers import Buffer
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Range, ReductionSelected, ReductionServerJoined
from reknit.network.reduction.block_sum import Blocks, SlotSum
from reknit.services.reduction.server import ReductionServer
from reknit.worker.reduction import flat_layout, pool
from reknit.worker.reduction.exchange import ServerExchange
from reknit.worker.reduction.flat_layout import BufferChunk, Section, Shape
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.reduction.transfer import ServerTransfer
from reknit.worker.ring.collective.all_reduce import (
    ControlCallbacks,
    Reduction,
    ReductionBuffers,
    route,
)
from reknit.worker.ring.collective.local_gradients import LocalGradients
from reknit.worker.ring.collective.server_transport import ServerTransport
from reknit.worker.ring.collective.step_agreement import StepDecision, StepRequests
from support.ring.pairs import pair

DTYPES = {"bf16": torch.bfloat16, "f4": torch.float32, "f8": torch.float64}
SLOTS, BLOCK_SIZE = 12, 4


class Cluster:
    """Workers on the given nodes, and their servers."""

    def __init__(self, stack: contextlib.ExitStack, nodes: str, dtype: Dtype) -> None:
        self._stack = stack
        sections = (
            Section(dtype, 0, 300_000, gradients=True),
            Section("f8", 300_000, 300_080, gradients=True),
        )
        self.shape = Shape((*sections, Section("f8", 300_080, 300_104)))
        self.names = [f"w{rank}" for rank in range(len(nodes))]
        self.servers: dict[str, ReductionServer] = {}
        self.selected: list[ReductionSelected] = []
        self.step, self.chain, self.used = 0, 0, SLOTS
        self.owners = self.next_owners = self.ranges([SLOTS // len(nodes)] * len(nodes))
        self.pools, self.transports = [], []
        for name, node in zip(self.names, nodes, strict=True):
            identity = {"job": "j", "run": "r", "node": node, "worker": name, "secret": "secret"}
            context = WorkerContext(endpoint=Endpoint(url=""), incarnation=1, **identity)
            self.pools.append(ServerPool(context))
            transport = ServerTransport(
                ServerExchange(context, self.pools[-1], self.selected.append), lambda: False
            )
            self.transports.append(stack.enter_context(contextlib.closing(transport)))
        self.connect()

    def ranges(self, owned: Sequence[int]) -> tuple[Range, ...]:
        bounds = itertools.pairwise(itertools.accumulate(owned, initial=0))
        return tuple(
            Range(worker=w, first=a, end=b)
            for w, (a, b) in zip(self.names, bounds, strict=True)
            if b > a
        )

    def connect(self) -> None:
        pairs = [pair() for _ in self.names]
        self.following = [Link(sock, "next", 1, lambda: None) for sock, _ in pairs]
        self.previous = [
            Link(sock, "previous", 1, lambda: None) for _, sock in (pairs[-1], *pairs[:-1])
        ]
        for link in (*self.following, *self.previous):
            self._stack.callback(link.close)

    def add(self, *names: str) -> None:
        for name in names:
            server = self.servers[name] = ReductionServer("j", name, "secret", "127.0.0.1")
            self._stack.callback(server.close)
            for worker in self.pools:
                worker.on_event(ReductionServerJoined(run="r", server=name, address=server.address))

    def settle_on(self, *names: str) -> None:
        """Reduce until the workers use exactly these servers, and check that each of them carries
        chunks.
        """
        until(
            lambda: all(worker.usable().keys() == set(names) for worker in self.pools),
            "the connections",
        )
        self.reduce()  # Its control message tells all workers about the change.
        before = {name: self.servers[name].counters.chunks for name in names}
        self.reduce()
        assert set(self.selected[-1].servers) == set(names)
        until(
            lambda: all(self.servers[name].counters.chunks > before[name] for name in names),
            "chunks on all servers",
        )

    def slot(self, number: int) -> Buffer:
        generator = torch.Generator().manual_seed(100 * self.step + number)
        parts = [
            (DTYPES[section.dtype], section.end - section.start) for section in self.shape.sections
        ]
        values = [
            torch.randn(size // dtype.itemsize, generator=generator).to(dtype)
            for dtype, size in parts
        ]
        return torch.cat([part.view(torch.uint8) for part in values]).numpy()

    def plain_sum(self, slots: Sequence[Buffer]) -> Buffer:
        parts = []
        for section in self.shape.sections:
            terms = [
                torch.from_numpy(slot[section.start : section.end]).view(DTYPES[section.dtype])
                for slot in slots
            ]
            blocks = [
                functools.reduce(torch.add, terms[n : n + BLOCK_SIZE])
                for n in range(0, len(terms), BLOCK_SIZE)
            ]
            parts.append(functools.reduce(torch.add, blocks).view(torch.uint8))
        return torch.cat(parts).numpy()

    def reduce(self) -> None:
        """All-reduce one step, and check every worker's result and rolling hash."""
        slots = [self.slot(number) for number in range(self.used)]
        with ThreadPoolExecutor(len(self.names)) as threads:
            results = list(
                threads.map(functools.partial(self._reduce_on, slots), range(len(self.names)))
            )
        expected = self.plain_sum(slots)
        self.chain = flat_layout.rolling_hash(self.chain, self.shape, expected)
        for result, chain in results:
            assert np.array_equal(result, expected)
            assert chain == self.chain
        self.step, self.owners = self.step + 1, self.next_owners

    def _reduce_on(self, slots: Sequence[Buffer], rank: int) -> tuple[Buffer, int]:
        where = route(self.names, self.owners, self.names[rank])
        own = [
            SlotSum(n, n + 1, slots[n])
            for n in range(
                where.slots_before, min(where.slots_before + where.local_slots, self.used)
            )
        ]
        work = Reduction(
            step=self.step,
            slots=SLOTS,
            route=where,
            previous=self.previous[rank],
            following=self.following[rank],
            chain=self.chain,
            blocks=Blocks(BLOCK_SIZE, self.used),
            gradients=LocalGradients(wait_for_sums=lambda: own),
            control=ControlCallbacks(
                requests=lambda: StepRequests(chain=self.chain),
                decide=lambda requests: StepDecision(
                    self.next_owners, chain=requests.chain, servers_changed=requests.servers_changed
                ),
            ),
            buffers=ReductionBuffers(self.shape, where.size),
        )
        try:
            _, chain = self.transports[rank].reduce(work)
        except BaseException:
            self.following[rank].abort()
            raise
        return work.result, chain


MakeCluster = Callable[..., Cluster]


@pytest.fixture
def make_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeCluster]:
    monkeypatch.setattr(pool, "SILENCE_TIMEOUT", 60.0)
    with contextlib.ExitStack() as stack:
        yield lambda nodes, dtype="f4": Cluster(stack, nodes, dtype)


@contextlib.contextmanager
def in_mid_upload(fault: Callable[[], object]) -> Iterator[None]:
    """Call `fault` once, when the first worker has queued half of the chunks of a transfer."""
    upload, faults = ServerTransfer.upload, iter([fault])

    def upload_with_fault(
        transfer: ServerTransfer, chunk: BufferChunk, terms: Sequence[Buffer]
    ) -> None:
        if terms and chunk is transfer.chunks[len(transfer.chunks) // 2]:
            next(faults, lambda: None)()
        upload(transfer, chunk, terms)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ServerTransfer, "upload", upload_with_fault)
        yield
    assert next(faults, None) is None


@pytest.mark.parametrize(("nodes", "dtype"), [("abcd", "f4"), ("abba", "bf16"), ("aaab", "f4")])
def test_sum_is_canonical_for_any_owners(
    make_cluster: MakeCluster, nodes: str, dtype: Dtype
) -> None:
    cluster = make_cluster(nodes, dtype)
    cluster.add("x", "y", "z")
    cluster.settle_on("x", "y", "z")
    for owned, used in (
        ([1, 6, 0, 5], 12),
        ([0, 5, 6, 1], 10),
        ([0, 0, 12, 0], 12),
        ([3, 3, 3, 3], 2),
    ):
        cluster.next_owners = cluster.ranges(owned)
        cluster.reduce()
        cluster.used = used
        cluster.reduce()
    until(
        lambda: all(server.counters.rounds == 9 for server in cluster.servers.values()),
        "all steps on the servers",
    )


@pytest.mark.parametrize("nodes", ["abc", "abb"])
def test_step_completes_when_servers_fail_during_the_transfer(
    make_cluster: MakeCluster, nodes: str
) -> None:
    cluster = make_cluster(nodes)
    cluster.add("x", "y", "z")
    cluster.settle_on("x", "y", "z")
    with in_mid_upload(cluster.servers["x"].close):
        cluster.reduce()
    assert set(cluster.selected[-1].servers) == {"y", "z"}

    with in_mid_upload(lambda: [worker.disconnect({"y"}) for worker in cluster.pools[:1]]):
        cluster.reduce()
    cluster.settle_on("y", "z")

    with in_mid_upload(lambda: [cluster.servers[name].close() for name in "yz"]):
        cluster.reduce()
    assert not cluster.selected[-1].servers
    cluster.add("x", "y")
    cluster.settle_on("x", "y")


def test_draining_server_is_released_without_a_failed_round(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("abc")
    cluster.add("x", "y", "z")
    cluster.settle_on("x", "y", "z")
    cluster.servers["x"].draining = True
    cluster.settle_on("y", "z")
    until(lambda: not cluster.servers["x"].workers, "the end of the connections")
    assert cluster.servers["x"].counters.failed_rounds == 0


def test_servers_are_used_again_after_the_ring_breaks_during_a_transfer(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster("abc")
    cluster.add("x", "y")
    cluster.settle_on("x", "y")
    with in_mid_upload(cluster.following[0].abort), pytest.raises(LinkBroken):
        cluster.reduce()
    cluster.connect()
    cluster.settle_on("x", "y")


def test_idle_connections_keep_no_buffer_alive(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload = ServerTransfer.upload
    uploaded: list[weakref.ref[Buffer]] = []

    def record_upload(
        transfer: ServerTransfer, chunk: BufferChunk, terms: Sequence[Buffer]
    ) -> None:
        uploaded.extend(map(weakref.ref, terms))
        upload(transfer, chunk, terms)

    monkeypatch.setattr(ServerTransfer, "upload", record_upload)
    cluster = make_cluster("ab")
    cluster.add("x", "y")
    cluster.settle_on("x", "y")
    assert uploaded
    until(lambda: all(term() is None for term in uploaded), "the release of all uploaded buffers")


def test_workers_report_when_there_are_too_few_servers(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("abc")
    cluster.reduce()
    cluster.reduce()
    assert not cluster.selected
    cluster.add("x")
    until(lambda: all(worker.usable() for worker in cluster.pools), "the connections")
    for _ in range(3):
        cluster.reduce()
    [selected] = cluster.selected
    assert (selected.servers, cluster.servers["x"].counters.rounds) == ((), 0)
    assert "needs at least 2 servers" in selected.reason
