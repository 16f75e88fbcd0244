"""Replaces only the sockets of `RingLinks`, so that its framing and collectives are real."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from reknit.events import WorldChanged
from reknit.network.links.ring_links import RingLinks

if TYPE_CHECKING:
    from .worker import Worker


@dataclasses.dataclass
class Pipe:
    """A TCP connection with an unlimited buffer."""

    data: bytearray = dataclasses.field(default_factory=bytearray)
    is_connected: bool = False
    has_writer: bool = True
    has_reader: bool = True
    is_reset: bool = False
    flips_bit: bool = False  # In the next write.


class Links(RingLinks):
    def __init__(self, worker: Worker, world: WorldChanged) -> None:
        super().__init__(worker.job.context, None, world, worker.job.incarnation)
        self._worker = worker
        self._has_accepted = False
        self._bytes = 0
        self.incoming = worker.run.pipes[world.generation, (self.rank - 1) % self.size]
        self.outgoing = worker.run.pipes[world.generation, self.rank]

    def connect(self) -> None:
        if self.size == 1:
            return
        worker = self._worker
        worker.reach_moment()
        self._raise_if_aborted()
        if worker.run.workers[self.world.members[(self.rank + 1) % self.size].pid].outcome:
            raise self._broken("next", "ECONNREFUSED", unmade=True)
        self.outgoing.is_connected = True
        worker.wait(lambda: self.incoming.is_connected or self.is_aborted)
        self._raise_if_aborted()
        self._has_accepted = True

    def abort(self) -> None:
        self.is_aborted = True
        self.outgoing.has_writer = False
        if self._has_accepted:
            self.incoming.has_reader = False

    def check(self) -> None:
        self._raise_if_aborted()
        if self.size > 1 and (self.incoming.is_reset or not self.incoming.has_writer):
            raise self._broken("previous", "closed by the peer")
        if self.size > 1 and (self.outgoing.is_reset or not self.outgoing.has_reader):
            raise self._broken("next", "closed by the peer")

    def fold(self, kind: type[Any], update: Callable[[Any], Any]) -> Any:
        before = self._bytes
        value = super().fold(kind, update)
        self._worker.run.folded_bytes[kind].append(self._bytes - before)
        return value

    def read_some(self, view: memoryview, *, until_flushed: bool = False) -> int:
        self._raise_if_aborted()
        if not self._input:
            self._send_queued()
            if until_flushed:
                return 0
            self._input = memoryview(self._receive_available())
        return super().read_some(view)

    def _receive_available(self) -> bytes:
        pipe = self.incoming

        def is_broken() -> bool:
            return self.is_aborted or pipe.is_reset or self.outgoing.is_reset or not pipe.has_writer

        self._worker.reach_moment()
        self._worker.wait(lambda: pipe.data or is_broken())
        if pipe.is_reset or not pipe.data:
            raise self._broken("next" if self.outgoing.is_reset else "previous", "closed")
        data, pipe.data = bytes(pipe.data), bytearray()
        return data

    def _send_queued(self) -> None:
        if not self._output:
            return
        pipe = self.outgoing
        self._worker.reach_moment()
        if self.is_aborted or pipe.is_reset:
            raise self._broken("next", "EPIPE")
        data = bytearray().join(self._output)
        self._output.clear()
        if pipe.flips_bit:
            pipe.flips_bit = False
            data[self._worker.run.rng.randrange(len(data))] ^= 4
        pipe.data += data
        pipe.is_reset = not pipe.has_reader  # Only the next use of the connection fails.
        self._bytes += len(data)
