"""What the processes of a script bring to its collectives, on the job's log: so the workers run them between them.

Each worker runs the process that it is itself; those that nobody is are shared out. If one dies, or takes long, another
worker runs its processes from the function's call on, with what is known of the others. Of two that ran the same, the
first on the log counts for everybody. Who comes later finds all of it there.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import torch
import xxhash

from reknit.core.bus.bus import Received
from reknit.core.bus.bus_thread import BusThread
from reknit.core.errors import parsing
from reknit.core.events import CheckpointRestored, CollectivesGiven, GivenByRank, Numbers
from reknit.formats.non_tensor_codec import dtype_name, dtype_named
from reknit.worker.evaluation.score_exchange import beginning

from .process_group import Given

MOST_BYTES = 1 << 20
"""Of what one process brings to one collective: what is larger, everybody computes."""
_PATIENCE = 2.0
"""Seconds without news, at least, until the processes of others are run here too."""
_LOOK = 0.1
_SAY_EVERY = 0.2
"""Seconds in which what nobody waits for is gathered."""


class Workers(Protocol):
    """Who else runs the script."""

    def ranks(self) -> Sequence[int]:
        """Return the processes that the workers are, in an order that all see alike, ours among them."""

    def generation(self) -> int:
        """Number of the newest world."""

    def at_work(self) -> None:
        """The script does something. Raises what ends it."""

    def waits(self) -> None:
        """It waits for others that do. Raises what ends it."""


class ProcessLog:
    """Reads the log from the beginning of the run.

    Args:
        bus: the worker's connection.
        job, run, worker: who we are.
        workers: who else there is.

    Attributes:
        cv: guards what was heard, notified when there is more.
        news: counts it.
    """

    def __init__(self, bus: BusThread, *, job: str, run: str, worker: str, workers: Workers) -> None:
        self.cv = threading.Condition()
        self.news = 0
        self.workers = workers
        self._bus, self._job, self._run, self._worker = bus, job, run, worker
        self._given: dict[str, dict[tuple[int, int], tuple[CollectivesGiven, GivenByRank]]] = defaultdict(dict)
        self._restored: list[tuple[int, int]] = []
        began, _ = beginning(bus, job, run, workers.at_work)
        bus.follow(self._hear, job=job, areas=("evaluation", "checkpoint"), from_seq=began)

    def heard(self, call: str, number: int, size: int) -> dict[int, GivenByRank]:
        """Return what processes have given to a collective, by rank."""
        with self.cv:
            found = self._given[call]
            return {rank: found[number, rank][1] for rank in range(size) if (number, rank) in found}

    def post(self, call: str, step: int, given: Sequence[GivenByRank]) -> None:
        """Tell all."""
        generation = self.workers.generation()
        event = CollectivesGiven(
            run=self._run, call=call, step=step, worker=self._worker, generation=generation, given=tuple(given)
        )
        self._bus.post(self._job, event)

    def forget(self, step: int) -> None:
        """Calls in states before this many steps are not asked for any more, but those before the first one are."""
        with self.cv:
            for call, found in list(self._given.items()):
                if found and 0 <= next(iter(found.values()))[0].step < step:
                    del self._given[call]

    def _hear(self, received: Received) -> None:
        event = received.event
        with self.cv:
            if isinstance(event, CheckpointRestored) and event.run == self._run:
                self._restored.append((event.generation, event.step))
                for found in self._given.values():
                    for key in [key for key, (told, _) in found.items() if self._is_void(told)]:
                        del found[key]
            elif isinstance(event, CollectivesGiven) and event.run == self._run and not self._is_void(event):
                for given in event.given:
                    self._given[event.call].setdefault((given.number, given.rank), (event, given))
            self.news += 1
            self.cv.notify_all()

    def _is_void(self, given: CollectivesGiven) -> bool:
        """It was computed on a line that is lost."""
        return any(given.generation < generation and given.step >= step >= 0 for generation, step in self._restored)


class SharedCall:
    """One call of a function that all workers' scripts make; see `each_rank.Others`.

    Args:
        log: where it is shared.
        call: its id, the same on all workers.
        step: committed steps, -1 before the first.
        me: which process we are.
        size: how many there are.
        effects: process 0 may write files in it, so nobody runs that one only because it is late.
    """

    def __init__(self, log: ProcessLog, call: str, step: int, *, me: int, size: int, effects: bool = True) -> None:
        self._effects = effects
        self._log, self._call, self._step, self._me, self._size = log, call, step, me, size
        self._ours: dict[tuple[int, int], Given] = {}
        self._counts: set[tuple[int, int]] = set()  # what is ours to say: no need to hear it
        self._unsaid: list[GivenByRank] = []
        self._said = self._began = self._newest = time.monotonic()
        self._seen = log.news
        self._took = 0.0
        self._known = 0

    def give(self, number: int, rank: int, given: Given) -> None:
        """See `Others`."""
        self._log.workers.at_work()
        self._took = max(self._took, time.monotonic() - self._began)
        self._ours[number, rank] = given
        # before the first step each node has a worker that says it is process 0: what the log has first counts
        if self._step >= 0 and runs(rank, self._me, self._workers(), self._size, late=False):
            self._counts.add((number, rank))
        if given.wanted and rank not in self._log.heard(self._call, number, self._size):
            self._unsaid.append(_packed(number, rank, given))
        if time.monotonic() - self._said > _SAY_EVERY:
            self.done()

    def done(self) -> None:
        """See `Others`: what was not said yet is."""
        if self._unsaid:
            self._log.post(self._call, self._step, self._unsaid)
            self._unsaid = []
        self._said = time.monotonic()

    def known(self, number: int) -> Mapping[int, Given]:
        """See `Others`."""
        self._seen = self._log.news
        found = {rank: given for (at, rank), given in self._ours.items() if at == number and (at, rank) in self._counts}
        for rank, heard in self._log.heard(self._call, number, self._size).items():
            given = self._unpacked(number, rank, heard)
            if given is not None:
                found[rank] = given
        if len(found) > self._known:
            self._newest = time.monotonic()
        self._known = len(found)
        return found

    def _unpacked(self, number: int, rank: int, heard: GivenByRank) -> Given | None:
        """Return what one has given; what was too large for the log if we have it, or have the same."""
        if not heard.left_out:
            return Given(heard.collective, tuple(map(tensor_of, heard.tensors)), heard.where)
        for other in (rank, self._me):
            given = self._ours.get((number, other))
            if given is not None and (other == rank or _digest(given) == heard.digest):
                return given
        return None

    def _workers(self) -> list[int]:
        return list(dict.fromkeys(self._log.workers.ranks()))

    def to_run(self, number: int, missing: Sequence[int]) -> int | None:
        """See `Others`."""
        heard = self._log.heard(self._call, number, self._size)
        if self._log.news != self._seen and any(rank in heard for rank in missing):
            return None  # it has come since `known` was asked
        late = time.monotonic() - self._newest > max(_PATIENCE, 2 * self._took)
        workers = self._workers()
        for rank in missing:
            if (number, rank) not in self._ours and (
                rank in heard or (late and not self._effects) or runs(rank, self._me, workers, self._size, late=late)
            ):
                return rank
        return None

    def wait(self) -> None:
        """See `Others`."""
        self.done()
        self._log.workers.waits()
        with self._log.cv:
            if self._log.news == self._seen:
                self._log.cv.wait(_LOOK)


def runs(rank: int, me: int, workers: Sequence[int], size: int, *, late: bool) -> bool:
    """Return whether a worker is to run a process.

    Args:
        rank: which process.
        me: the one that the worker is.
        workers: those that all workers are.
        size: how many there are.
        late: nothing was heard for long.
    """
    if rank == me:
        return True
    late = late and rank != 0  # that one writes files: never twice at a time
    if rank in workers or me not in workers:
        return late
    free = [other for other in range(size) if other not in workers]
    return late or free.index(rank) % len(workers) == workers.index(me)


def _packed(number: int, rank: int, given: Given) -> GivenByRank:
    size = sum(tensor.nbytes for tensor in given.tensors)
    there = size <= MOST_BYTES
    return GivenByRank(
        number=number,
        rank=rank,
        collective=given.call,
        where=given.where,
        tensors=tuple(map(numbers_of, given.tensors)) if there else (),
        left_out=0 if there else size,
        digest=0 if there else _digest(given),
    )


def _digest(given: Given) -> int:
    digest = xxhash.xxh3_64()
    for tensor in given.tensors:
        digest.update(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
        digest.update(_bytes(tensor))
    return digest.intdigest()


def _bytes(tensor: torch.Tensor) -> Any:
    # a single number counts as contiguous with any stride
    return tensor.cpu().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()


def numbers_of(tensor: torch.Tensor) -> Numbers:
    """A tensor as it travels."""
    return Numbers(dtype=dtype_name(tensor.dtype), shape=tuple(tensor.shape), data=_bytes(tensor).tobytes())


@parsing("a tensor of a collective")
def tensor_of(numbers: Numbers) -> torch.Tensor:
    """Undo `numbers_of`."""
    dtype = dtype_named(numbers.dtype)
    if not numbers.data:
        return torch.empty(0, dtype=dtype, device="cpu").reshape(numbers.shape)
    return torch.frombuffer(bytearray(numbers.data), dtype=torch.uint8).view(dtype).reshape(numbers.shape)
