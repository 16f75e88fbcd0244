"""One peer process of the all-reduce benchmark, for the ring or for gloo. It takes commands over a socket.

The ring peer uses the workers' own code: a `Reduction` over two authenticated `Link`s. The gloo peer adds its two
micro-batch buffers and all-reduces the sum. Both write the result to a separate buffer, and both are verified.
"""

from __future__ import annotations

import argparse
import os
import sys
import threading
import time
from multiprocessing.connection import Client, Connection
from typing import Protocol

import numpy as np

from reknit.events import Range
from reknit.links.connect_neighbors import accept_previous, connect_next
from reknit.links.link import Link
from reknit.links.listener import Listener
from reknit.links.peer_authentication import Hello
from reknit.reduction.block_sum import SlotSum
from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective import all_reduce
from reknit.worker.collective.all_reduce import route
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.collective.step_agreement import Settled, StepRequests

SLOTS_EACH = 2
TILE = 997
"""Period, in elements, with which the test data repeats, so that the expected sum is cheap to compute."""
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
    """Return the repeating test data of a slot. The sum of these values depends on the order of addition."""
    rng = np.random.default_rng(slot)
    return (rng.standard_normal(TILE) * 10.0 ** rng.integers(-6, 6, TILE)).astype(np.float32)


def filled(slot: int, floats: int) -> Buffer:
    """Return a slot's buffer."""
    return np.resize(tile(slot), floats).view(np.uint8)


class RingPeer:
    """A peer that uses reknit's ring all-reduce, at position `rank` in a ring of `size` workers."""

    def __init__(self, rank: int, size: int, control: Connection, host: str) -> None:
        arrived = threading.Event()
        listener = Listener("bench", f"w{rank}", "secret", host, arrived.set)
        control.send(listener.address)
        addresses = control.recv()
        following = (rank + 1) % size
        greeting = Hello("bench", "ring", 1, f"w{rank}", 1, f"w{following}")
        self._following = connect_next(addresses[following], greeting, "secret", _fail, lambda: False)
        self._previous: Link = accept_previous(
            listener,
            1,
            f"w{(rank - 1) % size}",
            on_error=_fail,
            wait=lambda *_: bool(arrived.wait(0.01)),
            moved=lambda: False,
        )
        listener.close()
        self._owners = tuple(Range(worker=f"w{i}", first=SLOTS_EACH * i, end=SLOTS_EACH * (i + 1)) for i in range(size))
        self._slots = SLOTS_EACH * size
        self._where = route([f"w{i}" for i in range(size)], self._owners, f"w{rank}")
        self._mine = range(SLOTS_EACH * rank, SLOTS_EACH * (rank + 1))
        self._step = self._chain = 0
        self._floats = 0
        self._own: list[Buffer] = []
        self._results: list[Buffer] = []

    def reduce(self, floats: int, times: int) -> float:
        """Run `times` ring all-reduces of `floats` elements, and return the elapsed seconds."""
        shape = Shape((Section("f4", 0, 4 * floats),))
        if floats != self._floats:
            self._floats = floats
            self._own = [filled(slot, floats) for slot in self._mine]
            self._results = [np.zeros(4 * floats, np.uint8) for _ in range(2)]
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
        """Verify that the last result is bitwise identical to the ordered sum of all slots."""
        while self._following.done < self._following.issued:
            self._following.drain(60.0)
        _check(self._last, self._slots, tolerance=0.0)

    def _reduce(self, shape: Shape, result: Buffer) -> None:
        work = all_reduce.Reduction(
            step=self._step,
            slots=self._slots,
            shape=shape,
            route=self._where,
            previous=self._previous,
            following=self._following,
            take=lambda _shape: result,
            chain=self._chain,
            own=lambda: [SlotSum(n, n + 1, buffer) for n, buffer in enumerate(self._own, self._where.before)],
            requests=lambda: StepRequests(chain=self._chain),
            settle=lambda step_requests: Settled(self._owners, chain=step_requests.chain),
        )
        _, self._chain = work.run()
        self._step += 1


class GlooPeer:
    """A peer that uses `torch.distributed.all_reduce` in a static gloo process group."""

    def __init__(self, rank: int, size: int, store: str) -> None:
        import torch
        import torch.distributed as dist

        torch.set_num_threads(1)
        dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
        self._torch, self._dist = torch, dist
        self._mine = range(SLOTS_EACH * rank, SLOTS_EACH * (rank + 1))
        self._slots = SLOTS_EACH * size
        self._floats = 0

    def reduce(self, floats: int, times: int) -> float:
        """Run `times` gloo all-reduces of `floats` elements, and return the elapsed seconds."""
        torch, dist = self._torch, self._dist
        if floats != self._floats:
            self._floats = floats
            self._own = [torch.from_numpy(filled(slot, floats).view(np.float32)) for slot in self._mine]
            self._total = torch.zeros(floats)
        first, second = self._own
        start_time = time.perf_counter()
        for _ in range(times):
            torch.add(first, second, out=self._total)
            dist.all_reduce(self._total)
        return time.perf_counter() - start_time

    def check(self) -> None:
        """Verify that the last result matches the sum of all slots within a tolerance."""
        _check(self._total.numpy().view(np.uint8), self._slots, tolerance=1e-5)


def _check(result: Buffer, slots: int, *, tolerance: float) -> None:
    """Compare a result with the ordered sum. `tolerance` is relative to the sum of magnitudes; 0 means bitwise."""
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


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("system", choices=("ring", "gloo"))
    parser.add_argument("directory")
    parser.add_argument("rank", type=int)
    parser.add_argument("size", type=int)
    parser.add_argument("host", nargs="?", default="127.0.0.1")
    args = parser.parse_args()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo" if args.host == "127.0.0.1" else "eth0")
    with Client(f"{args.directory}/{args.system}{args.rank}") as control:
        peer: Peer = (
            RingPeer(args.rank, args.size, control, args.host)
            if args.system == "ring"
            else GlooPeer(args.rank, args.size, f"{args.directory}/store")
        )
        control.send("ready")
        while (command := control.recv()) is not None:
            control.send(peer.reduce(*command) if command else peer.check())


if __name__ == "__main__":
    sys.exit(main())
