"""The ordered fold in ticks, for a process group: the same additions in the same order as over the ring's own links.

Seen from the first active (place 0) a piece takes a way of `last + size` positions round the ring: it is made at
position 0, every active up to `last` adds its slots, and then it is the result, which goes on until all have it.
Position p is at place p mod size, and piece n leaves it in tick n + p. So in each tick a worker sends at most a partial
sum and a finished piece, and receives as much, all at once; no message says what it is, for the tick says it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Protocol

import torch

from reknit.runtime.large_buffers import Buffer

from .pieces import Shape
from .reduction import Route

PIECE = 4 << 20
"""Bytes that travel at once: enough for a GPU's links, and small against a model."""
_KIND = {"f4": torch.float32, "f8": torch.float64, "raw": torch.uint8}


class Neighbours(Protocol):
    """What carries pieces; see `process_group.Group`."""

    def exchange(self, out: Sequence[torch.Tensor], into: Sequence[torch.Tensor]) -> Callable[[], None]:
        """Begin to send to the next member and to receive from the previous one; what is returned waits for it."""


@dataclasses.dataclass(frozen=True, slots=True)
class Folded:
    """What a worker knows of a fold besides its result."""

    sent: bytes  # checksums of the partial sums that left here
    got: bytes  # the same of those that arrived: what the worker before has as `sent`, if all went well
    finite: bool  # no gradient was NaN or Inf, as far as the fold went here


def leaving(tick: int, place: int, where: Route, count: int) -> list[int]:
    """Pieces that go from a place to the next one in a tick: a partial sum before a finished one."""
    ends = where.last + where.size - 1
    return [tick - at for at in (place, place + where.size) if 0 <= at < ends and 0 <= tick - at < count]


class OrderedFold:
    """One step's fold as one member takes part in it."""

    def __init__(
        self,
        where: Route,
        shape: Shape,
        own: Sequence[Buffer],  # this worker's slots, in slot order
        result: Buffer,  # where the result goes, in host memory
        *,
        device: torch.device,
    ) -> None:
        self._where = where
        self._own = own
        self._cut = shape.pieces(PIECE)
        self._device = device
        self._result = torch.from_numpy(result)
        self._total = torch.empty(result.nbytes, dtype=torch.uint8, device=device)
        zero = torch.zeros((), dtype=torch.int64, device=device)
        self._sent, self._got = [zero], [zero]
        self._finite = torch.ones((), dtype=torch.bool, device=device)

    def run(self, group: Neighbours | None) -> Folded:
        """Go through all ticks; blocks until the result is there, or raises what the group does.

        Args:
            group: the members; None in a world of one.
        """
        where, count = self._where, len(self._cut)
        mine = self._lift(-where.place)
        for tick in range(count + where.last + where.size - 1):
            number = tick - where.place
            if where.place <= where.last and 0 <= number < count:
                self._add(number, mine)
            out = leaving(tick, where.place, where, count)
            into = leaving(tick, (where.place - 1) % where.size, where, count)
            finish = _nothing
            if group is not None and (out or into):
                finish = group.exchange([self._view(n) for n in out], [self._view(n) for n in into])
            mine = self._lift(number + 1)  # goes up while the others travel
            finish()
            for arrived in into:
                if tick - arrived >= where.last:
                    self._keep(arrived)
        # what a stream does is done once these are here
        return Folded(_bytes(self._sent), _bytes(self._got), bool(self._finite))

    def _lift(self, number: int) -> list[torch.Tensor]:
        """A piece of our slots, on its way to the device."""
        if self._where.place > self._where.last or not 0 <= number < len(self._cut):
            return []
        piece = self._cut[number]
        parts = [torch.from_numpy(slot[piece.start : piece.end]).view(_KIND[piece.dtype]) for slot in self._own]
        return [part.to(self._device, non_blocking=True) for part in parts]

    def _add(self, number: int, slots: Sequence[torch.Tensor]) -> None:
        """Add our slots, in slot order, to the fold of all before them."""
        where, piece, total = self._where, self._cut[number], self._view(number)
        values = total.view(_KIND[piece.dtype])
        if where.place == 0:
            values.copy_(slots[0])
            slots = slots[1:]
        else:
            self._got.append(_sum(total))
        for slot in slots if piece.dtype != "raw" else ():
            values += slot
        self._finite &= torch.isfinite(values[: piece.gradients // values.element_size()]).all()
        if where.place == where.last:
            self._keep(number)
        else:
            self._sent.append(_sum(total))

    def _view(self, number: int) -> torch.Tensor:
        return self._total[self._cut[number].start : self._cut[number].end]

    def _keep(self, number: int) -> None:
        """A piece is finished: it goes where the result is wanted."""
        piece = self._cut[number]
        self._result[piece.start : piece.end].copy_(self._view(number), non_blocking=True)


def _nothing() -> None:
    """There is nothing to wait for."""


def _sum(piece: torch.Tensor) -> torch.Tensor:
    """Changes with any bit of a piece."""
    return piece.view(torch.int32).sum(dtype=torch.int64)


def _bytes(sums: Sequence[torch.Tensor]) -> bytes:
    return torch.stack(list(sums)).cpu().numpy().tobytes()
