"""Reads what a slot needs of its lane, in whatever process, and tells what the others must know of it."""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash

from reknit.runtime import _torch_compat, msgpack_codec
from reknit.runtime.errors import UsageError, WireError
from reknit.sampling.stream_position import Cut, LaneNote
from reknit.worker.data import script_random_generators
from reknit.worker.data.batches import Collate, Fetch, Fetched, seed_all
from reknit.worker.data.loader.prefetch import Wanted

from .part import Mark, Part
from .split import Split

_STATE_BYTES = 1 << 16
"""What a stream's state may take in the control piece; one with a larger state is read anew where it is taken over."""
_BACK = 4
"""Steps whose samples are kept, should a slot be computed once more."""


@dataclasses.dataclass(frozen=True, slots=True)
class Place:
    """Where a slot is in the stream."""

    epoch: int
    into: int  # steps into the epoch
    slot: int
    last: bool  # this is the run's last epoch
    state: tuple[int, bytes] | None = None  # the newest that is known of its lane, as `Position` has it
    guessed: bool = False  # nobody knows whether the epoch goes so far


class StreamReader:
    """Micro-batches of a stream, by their place.

    Args:
        split: the stream's parts.
        cut: how they are cut.
        collate: list of samples to batch.
        whole: a sample is a batch already.
        seed: root of the random numbers.
    """

    def __init__(self, split: Split, cut: Cut, collate: Collate | None, *, whole: bool, seed: int) -> None:
        self._split, self._cut, self._collate, self._whole, self._root = split, cut, collate, whole, seed
        self._collated = Fetch(None, collate)
        self._generators = script_random_generators.Own(dataset=split.dataset, collate=collate)
        self._parts: dict[tuple[int, int], Part] = {}

    def first(self) -> list[Any]:
        """Samples with which the stream begins."""
        return [self._open(0, lane).samples(0, 2) for lane in sorted({0, self._split.parts - 1})]

    def __call__(self, wanted: Wanted) -> Fetched:
        """Read as far as the slot needs, and return its batch; `about`: its places in the lane, and its note."""
        place: Place = wanted.items
        items, about = self._items(place)
        self._seed(wanted.seed)
        if not items:
            return Fetched(None, 0, about=about)
        if self._collate is not None or self._whole:
            items = _torch_compat.tree_map(_own, items)  # the script may change them, and they may be wanted once more
        if self._whole:
            return Fetched(items[0] if self._collate is None else self._collate(items[0]), 1, about=about)
        return msgspec.structs.replace(self._collated.collated(items), about=about)

    def _items(self, place: Place) -> tuple[list[Any], tuple[int, int, LaneNote | None]]:
        cut, into, slot = self._cut, place.into, place.slot
        lane = cut.lane(slot)
        key = place.epoch, lane
        if key not in self._parts:
            self._parts = {known: part for known, part in self._parts.items() if known[0] >= place.epoch - 1}
            self._parts[key] = self._open(*key)
        part = self._parts[key]
        begin, following = cut.begin(into, slot), cut.begin(into + 1, slot)
        ahead = max(2, cut.size if cut.drop_last else 0)
        kept = cut.begin(max(0, into - _BACK), 0)
        held = part.samples(begin, following + ahead, self._mark(place), kept=kept)
        first, end = cut.samples(begin, part.length)
        if place.guessed and first == end:
            raise UsageError(
                f"the stream ends before step {into}, with which this run goes on",
                hint="a state that the script has loaded does not tell where it was in the stream: go on from a "
                "checkpoint of reknit's, or count steps anew",
            )
        left, right = cut.samples(following, part.length)
        note = LaneNote(end - first, left == right, place.last)
        if into and cut.marked(lane, begin):
            note = dataclasses.replace(note, state=_packed(part.mark(begin, end - first)))
        plain = note.size == cut.size and not note.ended and not note.state
        return held[first - begin : end - begin], (first, end, None if plain else note)

    def _mark(self, place: Place) -> Mark | None:
        if place.state is None:
            return None
        state, samples, digest = msgpack_codec.unpack(place.state[1])
        return Mark(self._cut.begin(place.state[0], 0), state, samples, digest)

    def _open(self, epoch: int, lane: int) -> Part:
        def seed(place: int) -> None:
            self._seed(xxhash.xxh3_64_intdigest(f"lane/{self._root}/{epoch}/{lane}/{place}".encode()) >> 1)

        return Part(partial(self._split.open, lane, epoch), seed, partial(self._cut.marked, lane))

    def _seed(self, seed: int) -> None:
        seed_all(seed)
        self._generators.seed(seed)


def _own(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return value.clone()
    return value.copy() if isinstance(value, np.ndarray) else value


def _packed(mark: Mark | None) -> bytes:
    """A state as it is told; empty if there is none, or it cannot travel."""
    if mark is None:
        return b""
    try:
        packed = msgpack_codec.pack([mark.state, mark.samples, mark.digest])
        same = msgpack_codec.unpack(packed)[0] == mark.state
    except (TypeError, ValueError, OverflowError, WireError):
        return b""
    return packed if same and len(packed) <= _STATE_BYTES else b""
