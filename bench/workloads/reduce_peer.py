"""One process of the all-reduce benchmarks: a ring peer, a gloo peer or a reduction server.

The process takes commands over a socket. The ring peer uses the workers' own code: a `Reduction`
over two authenticated `Link`s, and a `ServerTransport` if it is given servers. The gloo peer adds
its micro-batch buffers and all-reduces the sum. Both write the result to a separate buffer, and
both are verified.
"""

from __future__ import annotations

import argparse
import dataclasses
import hashlib
import os
import sys
import threading
import time
from multiprocessing.connection import Client, Connection
from typing import Any, Protocol

import numpy as np
from reknit.network.links.connect_neighbors import accept_previous, connect_next
from reknit.network.links.link import Link
from reknit.network.links.peer_authentication import Hello

from reknit._utils.large_buffers import Buffer
from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.events import Range, ReductionSelected, ReductionServerJoined
from reknit.network.links.listener import Listener
from reknit.network.reduction.block_sum import SlotSum
from reknit.services.reduction.server import ReductionServer
from reknit.worker.reduction.exchange import ServerExchange
from reknit.worker.reduction.flat_layout import Section, Shape
from reknit.worker.reduction.pool import ServerPool
from reknit.worker.ring.collective import all_reduce
from reknit.worker.ring.collective.all_reduce import route
from reknit.worker.ring.collective.local_gradients import LocalGradients
from reknit.worker.ring.collective.server_transport import ServerTransport
from reknit.worker.ring.collective.step_agreement import StepDecision, StepRequests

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
        rank, size, each = args.rank, args.size, args.slots_each
        arrived = threading.Event()
        listener = Listener("bench", f"w{rank}", "secret", args.host, arrived.set)
        control.send(listener.address)
        addresses = control.recv()
        following = (rank + 1) % size
        greeting = Hello("bench", "ring", 1, f"w{rank}", 1, f"w{following}")
        self._following = connect_next(
            addresses[following],
            greeting,
            "secret",
            _fail,
            lambda: False,
            share_memory=args.shared_memory,
        )
        self._previous: Link = accept_previous(
            listener,
            1,
            f"w{(rank - 1) % size}",
            on_error=_fail,
            wait=lambda *_: bool(arrived.wait(0.01)),
            membership_changed=lambda: False,
        )
        listener.close()
        self._owners = tuple(
            Range(worker=f"w{i}", first=each * i, end=each * (i + 1)) for i in range(size)
        )
        self._slots = each * size
        self._where = route([f"w{i}" for i in range(size)], self._owners, f"w{rank}")
        self._mine = range(each * rank, each * (rank + 1))
        self._step = self._chain = 0
        self._floats = 0
        self._own: list[Buffer] = []
        self._results: list[Buffer] = []
        self._bf16, self._trailer = args.bf16, args.trailer
        self._selected: ReductionSelected | None = None
        self._transport = self._connect_servers(args) if args.server else None

    def _connect_servers(self, args: argparse.Namespace) -> ServerTransport:
        """Return a worker's transport once it is connected to all servers.

        The peer is a node of its own.
        """
        context = WorkerContext(
            endpoint=Endpoint(url=""),
            job="bench",
            run="run",
            node=f"n{args.rank}",
            secret="secret",  # noqa: S106 - The peers exchange only test data.
            host=args.host,
            worker=f"w{args.rank}",
            incarnation=1,
        )
        pool = ServerPool(context)
        for number, address in enumerate(args.server):
            pool.on_event(
                ReductionServerJoined(run=context.run, server=f"rs{number}", address=address)
            )
        while len(pool.usable()) < len(args.server):  # The benchmark ends this wait with a timeout.
            time.sleep(0.01)
        return ServerTransport(ServerExchange(context, pool, self._on_selected), lambda: False)

    def _on_selected(self, event: ReductionSelected) -> None:
        self._selected = event

    def reduce(self, floats: int, times: int) -> float:
        """Run `times` ordered all-reduces of `floats` elements, and return the elapsed seconds."""
        end = (2 if self._bf16 else 4) * floats
        gradients = Section("bf16" if self._bf16 else "f4", 0, end, gradients=True)
        shape = Shape(
            (gradients, Section("f4", end, end + 4 * self._trailer))
            if self._trailer
            else (gradients,)
        )
        if floats != self._floats:
            self._floats = floats
            self._own = [self._buffer(slot, floats) for slot in self._mine]
            self._results = [np.zeros(shape.nbytes, np.uint8) for _ in range(2)]
        free = [0, 0]
        start_time = time.perf_counter()
        for number in range(times):
            turn = number % 2
            while self._following.done < free[turn]:
                self._following.drain(60.0)
            result = self._results[turn]
            self._reduce(shape, result)
            free[turn] = self._following.issued
        seconds = time.perf_counter() - start_time
        self._last = result
        return seconds

    def check(self) -> None:
        """Verify that the last result, in fp32 without a trailer, is bitwise the ordered sum."""
        self._drain()
        _check(self._last, self._slots, tolerance=0.0)

    def report(self) -> dict[str, Any]:
        """Return the hash of the last result and, on the first peer, the choice of servers.

        This also clears the results, so that an all-reduce that skips a chunk cannot pass with an
        earlier sum.
        """
        self._drain()
        digest = hashlib.sha256(self._last.data).hexdigest()
        for result in self._results:
            result.fill(0)
        return {"sha256": digest, "selected": self._selected}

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

    def _drain(self) -> None:
        while self._following.done < self._following.issued:
            self._following.drain(60.0)

    def _reduce(self, shape: Shape, result: Buffer) -> None:
        work = all_reduce.Reduction(
            step=self._step,
            slots=self._slots,
            route=self._where,
            previous=self._previous,
            following=self._following,
            chain=self._chain,
            gradients=LocalGradients(
                wait_for_sums=lambda: [
                    SlotSum(n, n + 1, buffer)
                    for n, buffer in enumerate(self._own, self._where.slots_before)
                ]
            ),
            control=all_reduce.ControlCallbacks(
                requests=lambda: StepRequests(chain=self._chain),
                decide=lambda requests: StepDecision(
                    self._owners, chain=requests.chain, servers_changed=requests.servers_changed
                ),
            ),
            buffers=all_reduce.ReductionBuffers(
                shape, self._where.size, allocate=lambda _shape: result
            ),
        )
        _, self._chain = work.run() if self._transport is None else self._transport.reduce(work)
        self._step += 1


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


def _fail() -> None:
    os._exit(1)


def _run_server(args: argparse.Namespace, control: Connection) -> None:
    """Run a reduction server, and reply to each command with its address and counters."""
    server = ReductionServer("bench", f"rs{args.rank}", "secret", args.host)
    control.send("ready")
    while control.recv() is not None:
        control.send({"address": server.address, **dataclasses.asdict(server.counters)})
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
