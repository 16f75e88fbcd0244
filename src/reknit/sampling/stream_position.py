"""Where a run stands in a stream: how its samples are cut into slots, and what the workers tell each other of it; pure.

A stream has as many *lanes* as a step has slots: parts that are read side by side, each by whoever has the slot. Where
a stream cannot be split there is one lane, which every worker reads, and slot after slot takes its samples from it. An
epoch is over when all lanes have ended; a lane that ends earlier leaves its slot empty.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

EVERY = 16
"""Steps from one told state of a lane to the next: who takes over a slot reads as many micro-batches, at most."""
CHEAP = 4096
"""Samples that are read from a lane's beginning without much ado, to compare a slot with another worker's."""


@dataclasses.dataclass(frozen=True, slots=True)
class LaneNote:
    """What a slot has to say of its lane; one that is full, and goes on, says nothing."""

    size: int  # samples in the micro-batch
    ended: bool = False  # nothing is left in the lane
    last: bool = False  # this is the run's last epoch
    state: bytes = b""  # the stream's own before this micro-batch, and what tells if it goes on so; empty: not told


@dataclasses.dataclass(frozen=True, slots=True)
class Cut:
    """How a stream is cut."""

    slots: int
    size: int  # samples of a full micro-batch
    lanes: int  # as many as slots, or 1
    drop_last: bool = False  # a lane's last micro-batch is left out if it is smaller

    def lane(self, slot: int) -> int:
        """The lane that a slot reads."""
        return slot if self.lanes > 1 else 0

    def begin(self, step: int, slot: int) -> int:
        """Place in its lane at which a slot's samples begin, `step` steps into the epoch."""
        return (step if self.lanes > 1 else step * self.slots + slot) * self.size

    def marked(self, lane: int, place: int) -> bool:
        """True if the state before this place in a lane is to be told; one lane after the other, not all at once."""
        stride = self.begin(1, 0)
        return place % stride == 0 and (place // stride + lane) % EVERY == 0

    def samples(self, begin: int, length: int | None) -> tuple[int, int]:
        """Places `[first, end)` of a micro-batch in a lane of which `length` samples are known to be all, if not None.

        One sample alone goes with those before it: batch norm cannot train on it.
        """
        end = begin + self.size
        if length is None:
            return begin, end
        if self.drop_last:
            length -= length % self.size
        elif self.size > 1 and length % self.size == 1 and length > 1:
            if begin == length - 1:
                return begin, begin
            end += end == length - 1
        return min(begin, length), min(end, length)


@dataclasses.dataclass(frozen=True, slots=True)
class Position:
    """Where all workers are in the stream, between two steps."""

    epoch: int = 0
    first: int = 0  # step at which it began
    states: Mapping[int, tuple[int, bytes]] = dataclasses.field(default_factory=dict)
    """Lane -> the newest step of the epoch, counted in it, before which its state is known, and that state."""
    over: bool = False  # the last epoch has ended

    def after(self, step: int, notes: Sequence[tuple[int, LaneNote]], cut: Cut) -> Position:
        """Where they are after a step, from what its slots have told."""
        if sum(note.ended for _, note in notes) == cut.slots:
            return Position(self.epoch + 1, step + 1, {}, all(note.last for _, note in notes))
        told = {cut.lane(slot): (step - self.first, note.state) for slot, note in notes if note.state}
        return dataclasses.replace(self, states={**self.states, **told}) if told else self


def count(notes: Sequence[tuple[int, LaneNote]], cut: Cut) -> int:
    """Samples of a step."""
    return cut.slots * cut.size + sum(note.size - cut.size for _, note in notes)
