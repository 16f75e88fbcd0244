"""One process of the all-reduce benchmarks: a ring peer, a gloo peer or a reduction server.

The process takes commands over a socket. The ring peer uses the workers' own code: a `Transport`
over authenticated `RingLinks`, or a `ServerTransport` if it is given servers. The gloo peer adds
its micro-batch buffers and all-reduces the sum. Both write the result to a separate buffer, and
both are verified.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import sys
import time
from multiprocessing.connection import Client, Connection
from typing import Any, Protocol

import numpy as np

from reknit._utils.large_buffers import Buffer
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Member, ReductionSelected, ReductionServerJoined, WorldChanged
from reknit.network.links.listener import Identity, Listener
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.ring_links import RingLinks
from reknit.network.reduction.block_sum import Blocks
from reknit.services.reduction.server import ReductionServer
from reknit.worker.ring.gradients.layout import Section, Shape, SlotSum, Sum

TILE = 997
"""Period, in elements, with which the test data repeats, so that the expected sum is cheap to
compute.
"""
BLOCK = 1000
"""Number of tiles that are verified at a time."""


class Peer(Protocol):
    """One process of an all-reduce implementation under test."""

    def reduce(self, floats: int, times: int) -> float:
        """Run `times` all-reduces of `floats` elements, and return the elapsed seconds."""

    def check(self) -> None:
        """Verify the result of the last all-reduce.

        Raises:
            AssertionError: If the result is wrong.
        """


def tile(slot: int) -> np.ndarray[tuple[int], np.dtype[np.float32]]:
    """Return the repeating test data of a slot.

    The sum of these values depends on the order of addition.
    """
    rng = np.random.default_rng(slot)
    return (rng.standard_normal(TILE) * 10.0 ** rng.integers(-6, 6, TILE)).astype(np.float32)


def filled(slot: int, floats: int) -> Buffer:
    """Return a slot's buffer."""
    return np.resize(tile(slot), floats).view(np.uint8)


class RingPeer:
    """A peer of reknit's ordered all-reduce, at position `args.rank` in the ring."""

    def __init__(self, args: argparse.Namespace, control: Connection) -> None:
        # These import torch, which the process of a server does not need.
        from reknit.worker.ring.transports import Transport
        from reknit.worker.ring.transports.digests import start_digest
        from reknit.worker.ring.transports.servers import ServerTransport

        context = WorkerContext(
            endpoint=Endpoint(url=""),
            job="bench",
            run="run",
            node=f"n{args.rank}",
            secret="secret",  # noqa: S106 - The peers exchange only test data.
            host=args.host,
            worker=f"w{args.rank}",
            incarnation=1,
            shared_memory=args.shared_memory and args.host == "127.0.0.1",
            encrypt_links=args.encrypt_links,
        )
        listener = Listener(context)
        control.send(listener.address)
        members = tuple(
            Member(worker=f"w{rank}", incarnation=1, node=f"n{rank}", pid=0, address=address)
            for rank, address in enumerate(control.recv())
        )
        world = WorldChanged(generation=1, run="run", status="running", members=members)
        self._links = RingLinks(context, listener, world, 1)
        self._links.connect()
        listener.close()
        each = args.slots_each
        self._ranges = [range(each * rank, each * (rank + 1)) for rank in range(args.size)]
        self._slots = each * args.size
        self._floats = 0
        self._bf16, self._trailer = args.bf16, args.trailer
        self._transport = Transport(context, [], None)
        self._is_first_sum = True

        self._selected: list[ReductionSelected] = []
        self._start_digest = start_digest
        self._servers = ServerTransport(context, self._selected.append)
        for number, address in enumerate(args.server):
            self._servers.on_event(
                ReductionServerJoined(run=context.run, server=f"rs{number}", address=address)
            )
        while len(self._servers.connections) < len(args.server):  # The benchmark has a timeout.
            time.sleep(0.01)
        self._servers.negotiate(self._links)

    def reduce(self, floats: int, times: int) -> float:
        """Run `times` ordered all-reduces of `floats` elements, and return the elapsed seconds."""
        if floats != self._floats:
            self._floats = floats
            self._work = self._prepare(floats)
        start_time = time.perf_counter()
        for _ in range(times):
            if self._servers.selected:
                self._servers.ordered_sum(self._links, self._work, self._start_digest(0))
            else:
                self._transport.ordered_sum(self._links, self._work, negotiate=self._is_first_sum)
                self._is_first_sum = False
            self._links.fold(bool, bool)  # Like a vote, this permits the reuse of the buffers.
        return time.perf_counter() - start_time

    def check(self) -> None:
        """Verify that the last result, in fp32 without a trailer, is bitwise the ordered sum."""
        _check(self._work.total.buffer, self._slots, tolerance=0.0)

    def report(self) -> dict[str, Any]:
        """Return the hash of the last result and, on the first peer, the choice of servers.

        This also clears the result, so that an all-reduce that skips a chunk cannot pass with an
        earlier sum.
        """
        digest = hashlib.sha256(self._work.total.buffer.data).hexdigest()
        self._work.total.buffer.fill(0)
        return {"sha256": digest, "selected": self._selected[-1] if self._selected else None}

    def _prepare(self, floats: int) -> Sum:
        end = (2 if self._bf16 else 4) * floats
        sections = [Section("bf16" if self._bf16 else "f4", 0, end, gradients=True)]
        if self._trailer:
            sections.append(Section("f4", end, end + 4 * self._trailer))
        shape = Shape(sections)

        def allocate(slots: range, values: Buffer | int) -> SlotSum:
            buffer = self._transport.allocate(shape.nbytes)[: shape.nbytes]
            buffer[:] = values
            return SlotSum(slots, buffer)

        own = self._ranges[self._links.rank]
        terms = [allocate(range(slot, slot + 1), self._buffer(slot, floats)) for slot in own]
        total = allocate(range(self._slots), 0)
        return Sum(0, 0, shape, Blocks(1, self._slots), self._ranges, terms, total)

    def _buffer(self, slot: int, floats: int) -> Buffer:
        gradients = filled(slot, floats)
        if self._bf16:
            import torch

            gradients = (
                torch.from_numpy(gradients).view(torch.float32).bfloat16().view(torch.uint8).numpy()
            )
        return (
            np.concatenate([gradients, filled(slot, self._trailer)]) if self._trailer else gradients
        )


class GlooPeer:
    """A peer that uses `torch.distributed.all_reduce` in a static gloo process group."""

    def __init__(self, rank: int, size: int, each: int, store: str) -> None:
        import torch
        import torch.distributed as dist

        torch.set_num_threads(1)
        dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
        self._torch, self._dist = torch, dist
        self._mine = range(each * rank, each * (rank + 1))
        self._slots = each * size
        self._floats = 0

    def reduce(self, floats: int, times: int) -> float:
        """Run `times` gloo all-reduces of `floats` elements, and return the elapsed seconds."""
        torch, dist = self._torch, self._dist
        if floats != self._floats:
            self._floats = floats
            self._own = [
                torch.from_numpy(filled(slot, floats).view(np.float32)) for slot in self._mine
            ]
            self._total = torch.zeros(floats)
        start_time = time.perf_counter()
        for _ in range(times):
            if len(self._own) == 1:
                self._total.copy_(self._own[0])
            else:
                torch.add(self._own[0], self._own[1], out=self._total)
            dist.all_reduce(self._total)
        return time.perf_counter() - start_time

    def check(self) -> None:
        """Verify that the last result matches the sum of all slots within a tolerance."""
        _check(self._total.numpy().view(np.uint8), self._slots, tolerance=1e-5)


def _check(result: Buffer, slots: int, *, tolerance: float) -> None:
    """Compare a result with the ordered sum.

    `tolerance` is relative to the sum of magnitudes; 0 means bitwise.
    """
    total = tile(0)
    scale = abs(total)
    for slot in range(1, slots):
        total += tile(slot)
        scale += abs(tile(slot))
    got = result.view(np.float32)
    for start in range(0, len(got), BLOCK * TILE):
        block = got[start : start + BLOCK * TILE]
        want = np.resize(total, len(block))
        if tolerance:
            right = bool(np.all(abs(block - want) <= tolerance * np.resize(scale, len(block))))
        else:
            right = np.array_equal(block.view(np.int32), want.view(np.int32))
        if not right:
            raise AssertionError("the sum is wrong")


def _run_server(args: argparse.Namespace, control: Connection) -> None:
    """Run a reduction server, and reply to each command with its address and counters."""
    tls = MutualTls("", "bench", args.encrypt_links, "secret")
    server = ReductionServer(Identity("bench", f"rs{args.rank}", "secret", args.host, tls))
    control.send("ready")
    while control.recv() is not None:
        counters = {name: server.counters[name] for name in ("chunks", "failed_rounds")}
        control.send({"address": server.address, **counters})
    server.close()


def _run_peer(peer: Peer, control: Connection) -> None:
    """Reply to commands.

    A command is the name of a method of the peer, or the arguments of `reduce`.
    """
    control.send("ready")
    while (command := control.recv()) is not None:
        control.send(
            getattr(peer, command)() if isinstance(command, str) else peer.reduce(*command)
        )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("system", choices=("ring", "gloo", "server"))
    parser.add_argument("directory")
    parser.add_argument("rank", type=int)
    parser.add_argument("size", type=int)
    parser.add_argument("host", nargs="?", default="127.0.0.1")
    parser.add_argument("--slots-each", type=int, choices=(1, 2), default=2)
    parser.add_argument(
        "--trailer", type=int, default=0, help="number of fp32 elements that follow the gradients"
    )
    parser.add_argument(
        "--bf16", action="store_true", help="round the gradients of a ring peer to bfloat16"
    )
    parser.add_argument("--encrypt-links", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--shared-memory", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument(
        "--server", action="append", default=[], help="address of a reduction server, in rank order"
    )
    args = parser.parse_args()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo" if args.host == "127.0.0.1" else "eth0")
    with Client(f"{args.directory}/{args.system}{args.rank}") as control:
        if args.system == "server":
            _run_server(args, control)
        elif args.system == "ring":
            _run_peer(RingPeer(args, control), control)
        else:
            _run_peer(
                GlooPeer(args.rank, args.size, args.slots_each, f"{args.directory}/store"), control
            )


if __name__ == "__main__":
    sys.exit(main())
