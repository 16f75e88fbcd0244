"""Workers on threads all-reduce through real servers.

The reference is a plain loop over the slots.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from harness.waiting import until
from reknit._utils.large_buffers import Buffer
from reknit.events import ReductionSelected, ReductionServerJoined
from reknit.network.links import peer_connection
from reknit.network.links.listener import Identity
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.network.reduction import protocol
from reknit.network.reduction.block_sum import Dtype
from reknit.services.reduction.server import ReductionServer
from reknit.worker.ring.gradients.layout import Section, Shape
from reknit.worker.ring.transports import servers, tcp
from reknit.worker.ring.transports.digests import start_digest
from support.ring.summing import Members, random_sum

SLOTS, BLOCK_SIZE = 12, 4


class Cluster(Members):
    """Workers on the given nodes, and their servers."""

    def __init__(self, stack: contextlib.ExitStack, nodes: str, dtype: Dtype) -> None:
        super().__init__(stack, nodes)
        self.shape = Shape(
            [
                Section(dtype, 0, 300_000, gradients=True),
                Section("f8", 300_000, 300_080, gradients=True),
                Section("f8", 300_080, 300_104),
            ]
        )
        self.servers: dict[str, ReductionServer] = {}
        self.selected: list[ReductionSelected] = []
        self.buffers: list[weakref.ref[Buffer]] = []
        self.step = 0
        self.owned = [SLOTS // len(nodes)] * len(nodes)
        self.workers = [servers.ServerTransport(own, self.selected.append) for own in self.contexts]
        for worker in self.workers:
            stack.callback(worker.close)

    def add(self, *names: str) -> None:
        for name in names:
            server = self.servers[name] = ReductionServer(Identity("j", name, "secret"))
            self.stack.callback(server.close)
            for worker in self.workers:
                worker.on_event(ReductionServerJoined(run="r", server=name, address=server.address))

    def settle_on(self, *names: str) -> None:
        """Reduce until the workers use exactly these servers, and each of them carries chunks."""
        before = {name: self.servers[name].counters["chunks"] for name in names}

        def is_settled() -> bool:
            self.reduce()
            carry = all(self.servers[name].counters["chunks"] > before[name] for name in names)
            return carry and self.selected[-1].servers == names

        until(is_settled, "chunks on all servers")

    def reduce(self) -> None:
        """Sum one step, and check every worker's total and chain."""
        works, expected = random_sum(self.shape, self.owned, BLOCK_SIZE, self.step)
        self.buffers += [
            weakref.ref(item.buffer) for work in works for item in (*work.terms, work.total)
        ]
        negotiate = not self.step or any(worker.needs_negotiation for worker in self.workers)
        self.step += 1

        def run(links: RingLinks) -> int:
            worker, work = self.workers[links.rank], works[links.rank]
            try:
                if negotiate:
                    worker.negotiate(links)
                if worker.selected:
                    return worker.ordered_sum(links, work, start_digest(work.chain))
                return tcp.ordered_sum(links, work, start_digest(work.chain))
            except BaseException:
                links.abort()
                raise

        digest = start_digest(works[0].chain)
        digest.update(expected)
        assert {outcome.result() for outcome in self.run(run)} == {digest.intdigest()}
        assert all(work.total.buffer.tobytes() == expected for work in works)


MakeCluster = Callable[..., Cluster]


@pytest.fixture
def make_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeCluster]:
    monkeypatch.setattr(servers, "SILENCE_TIMEOUT", 60.0)
    with contextlib.ExitStack() as stack:
        yield lambda nodes, dtype="f4": Cluster(stack, nodes, dtype)


@contextlib.contextmanager
def in_mid_upload(fault: Callable[[socket.socket], object]) -> Iterator[None]:
    """Call `fault` with the first connection that uploads its third chunk."""
    send, faults = protocol.send, iter([fault])
    lock = threading.Lock()

    def send_with_fault(sock: socket.socket, kind: bytes, number: int, payload: Any = b"") -> None:
        if (kind, number) == (protocol.TERM, 2):
            with lock:  # No round can end before the fault is complete.
                next(faults, lambda _: None)(sock)
        send(sock, kind, number, payload)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(protocol, "send", send_with_fault)
        yield
    assert next(faults, None) is None


@pytest.mark.parametrize(("nodes", "dtype"), [("abcd", "f4"), ("abba", "bf16"), ("aaab", "f4")])
def test_sum_is_canonical_for_any_owners(
    make_cluster: MakeCluster, nodes: str, dtype: Dtype
) -> None:
    cluster = make_cluster(nodes, dtype)
    cluster.add("x", "y", "z")
    cluster.settle_on("x", "y", "z")
    for owned in ([1, 6, 0, 5], [0, 5, 5, 0], [0, 0, 12, 0], [2, 0, 0, 0]):
        cluster.owned = owned
        cluster.reduce()
        assert cluster.selected[-1].servers == ("x", "y", "z")
    assert not any(server.counters["failed_rounds"] for server in cluster.servers.values())


@pytest.mark.parametrize("nodes", ["abc", "abb"])
def test_step_completes_when_servers_fail_during_the_transfer(
    make_cluster: MakeCluster, nodes: str
) -> None:
    cluster = make_cluster(nodes)
    cluster.add("x", "y", "z")
    cluster.settle_on("x", "y", "z")
    with in_mid_upload(lambda _: cluster.servers["x"].close()):
        cluster.reduce()
    assert set(cluster.selected[-1].servers) == {"y", "z"}

    with in_mid_upload(peer_connection.shutdown):
        cluster.reduce()
    cluster.settle_on("y", "z")

    with in_mid_upload(lambda _: [cluster.servers[name].close() for name in "yz"]):
        cluster.reduce()
    assert not cluster.selected[-1].servers
    cluster.add("x", "y")
    cluster.settle_on("x", "y")


def test_draining_server_is_released_without_a_failed_round(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("abc")
    cluster.add("x", "y", "z")
    cluster.settle_on("x", "y", "z")
    cluster.servers["x"].draining = True

    def is_released() -> bool:
        cluster.reduce()
        return not cluster.servers["x"].clients

    until(is_released, "the end of the connections")
    cluster.settle_on("y", "z")
    assert cluster.servers["x"].counters["failed_rounds"] == 0


def test_servers_are_used_again_after_the_ring_breaks_during_a_transfer(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster("abc")
    cluster.add("x", "y")
    cluster.settle_on("x", "y")
    with in_mid_upload(lambda _: cluster.links[0].abort()), pytest.raises(LinkBroken):
        cluster.reduce()
    cluster.connect()
    cluster.settle_on("x", "y")


def test_idle_connections_keep_no_buffer_alive(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ab")
    cluster.add("x", "y")
    cluster.settle_on("x", "y")
    until(lambda: all(buffer() is None for buffer in cluster.buffers), "the release of all buffers")


def test_workers_report_when_there_are_too_few_servers(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("abc")
    cluster.reduce()
    cluster.reduce()
    assert not cluster.selected
    cluster.add("x")
    until(lambda: all(worker.connections for worker in cluster.workers), "the connections")
    for _ in range(3):
        cluster.reduce()
    [selected] = cluster.selected
    assert (selected.servers, cluster.servers["x"].counters["rounds"]) == ((), 0)
    assert "needs at least 2 servers" in selected.reason
