"""Hashes the order in which a loop consumes its data, and verifies that order during a resume."""

from __future__ import annotations

import collections
import enum
import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Self, TypedDict

import msgspec
import numpy as np
import torch
import xxhash

from reknit.worker.state.verification.step_digests import of_value

# The items 1, 4, 16 and so on are hashed, which are ten of the first million.
_SAMPLING_FACTOR = 4
_MAX_FIELDS = 16
_MAX_NESTING = 4
_MAX_PREFETCHED = 4096
_MAX_KEPT_BATCHES = 256
# The only field of a mark that was computed from the indices of a sampler.
_INDICES_FIELD = ""

# The digest of each field of an item, by the item's position. Positions count from 1.
Marks = dict[int, dict[str, int]]


class SavedOrder(TypedDict):
    """The saved state of an :class:`OrderDigest`."""

    has_indices: bool
    marks: Marks


class Outcome(enum.Enum):
    """The result of comparing the skipped items with the consumed ones."""

    UNKNOWN = enum.auto()
    EQUAL = enum.auto()
    # For example, the labels are equal, but the augmented images are not.
    PARTLY_EQUAL = enum.auto()
    DIFFERENT = enum.auto()


class OrderDigest:
    """Observes either all indices of a sampler or a few items of another iterator, for one epoch.

    Call either :meth:`indices` or :meth:`items`. Indices are cheap, so all of them enter a running
    hash. Items are hashed only at a few positions. A digest at a position is a *mark*. A resume
    calls :meth:`expect`, skips the consumed items, and then calls :meth:`conclude`.

    Args:
        generators: Returns the states of the generators from which a training step can draw too. A
            resume does not repeat those draws, so it cannot compare items once skipping has
            advanced these generators.
        only_first_item: Whether later items may depend on the training state, and therefore cannot
            be compared.
    """

    def __init__(self, generators: Callable[[], object], *, only_first_item: bool) -> None:
        self._generators = generators
        self._only_first_item = only_first_item
        self._has_indices = False
        self._position = 0
        self._next_sample = 1
        self._marks: Marks = {}
        self._hasher = xxhash.xxh3_64()
        self._encoder = msgspec.msgpack.Encoder(enc_hook=_to_plain, order="deterministic")
        # The running hash after each recent batch, because the sampler is ahead of training.
        self._recent_hashes: collections.deque[int] = collections.deque(maxlen=_MAX_PREFETCHED)
        self._expected: SavedOrder | None = None
        # During a resume, the states of the generators after the first item.
        self._after_first_item: object = None
        # During a resume, the marks that were computed while those states were unchanged.
        self._comparable: Marks = {}
        self._has_ended = False
        # This queue discards everything until `keep_indices` replaces it.
        self._recent_indices: collections.deque[Any] = collections.deque(maxlen=0)

    def keep_indices(self) -> None:
        """Enable :meth:`samples`, before the first index is observed."""
        self._recent_indices = collections.deque(maxlen=_MAX_KEPT_BATCHES)

    def samples(self, position: int) -> list[int]:
        """Return the dataset indices of a recent item.

        The list is empty if the indices are unknown or are not integers.
        """
        prefetched = self._position - position
        if not 0 <= prefetched < len(self._recent_indices):
            return []
        indices = self._recent_indices[-1 - prefetched]
        with suppress(TypeError, ValueError, OverflowError, RecursionError, msgspec.DecodeError):
            plain: list[int] | int = msgspec.msgpack.decode(
                self._encoder.encode(indices), type=list[int] | int
            )
            return plain if isinstance(plain, list) else [plain]
        return []

    def expect(self, saved: SavedOrder) -> None:
        """Prepare :meth:`conclude`, before the consumed items are skipped."""
        self._expected = saved

    def indices(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Return an iterator that yields and observes the indices of a sampler."""
        self._has_indices = True
        return _Observed(iterator, self._add_indices, self._end)

    def items(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Return an iterator that yields and observes items whose indices are not visible."""
        return _Observed(iterator, self._add_item, self._end)

    def state_dict(self, consumed: int) -> SavedOrder:
        """Return the digests of the first ``consumed`` items.

        A loader may have prefetched further ones.
        """
        marks = {
            position: fields for position, fields in self._marks.items() if position <= consumed
        }
        prefetched = self._position - consumed
        if 0 <= prefetched < len(self._recent_hashes):
            marks[consumed] = {_INDICES_FIELD: self._recent_hashes[-1 - prefetched]}
        return SavedOrder(has_indices=self._has_indices, marks=marks)

    def conclude(self, consumed: int) -> Outcome:
        """Compare the ``consumed`` items that have just been skipped with the expected ones."""
        expected = self._expected
        self._expected = None
        if expected is None or expected["has_indices"] != self._has_indices:
            return Outcome.UNKNOWN
        if self._has_ended and self._position < consumed:
            return Outcome.DIFFERENT
        return compare(expected["marks"], self._comparable)

    def has_drawn_since_first_item(self) -> bool:
        """Return whether replaying items has advanced the generators after the first item."""
        is_replayed = not self._has_indices and self._after_first_item is not None
        return is_replayed and self._generators() != self._after_first_item

    def _add_indices(self, indices: Any) -> None:
        self._position += 1
        # An index can be any object.
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            self._hasher.update(self._encoder.encode(indices))
        self._recent_indices.append(indices)
        self._recent_hashes.append(self._hasher.intdigest())
        is_expected = self._expected is not None and self._position in self._expected["marks"]
        if self._position == 1 or is_expected:
            self._mark({_INDICES_FIELD: self._recent_hashes[-1]})

    def _add_item(self, item: Any) -> None:
        self._position += 1
        if self._position == self._next_sample:
            self._mark(_field_digests(item))
            if not self._only_first_item:
                self._next_sample *= _SAMPLING_FACTOR

    def _mark(self, fields: dict[str, int]) -> None:
        """Keep the digests of the current position for snapshots, and for a pending comparison."""
        if self._position == 1 or not self._has_indices:
            self._marks[self._position] = fields
        if self._expected is None:
            return
        generators = self._generators()
        if self._position == 1:
            self._after_first_item = generators
        if generators == self._after_first_item:
            self._comparable[self._position] = fields

    def _end(self) -> None:
        self._has_ended = True


def compare(saved: Marks, replayed: Marks) -> Outcome:
    """Compare the digests of two passes.

    One field that varies and is reproduced shows that the order is the same.
    """
    matches: dict[str, bool] = {}
    for position in saved.keys() & replayed.keys():
        for field in saved[position].keys() & replayed[position].keys():
            matches.setdefault(field, True)
            if saved[position][field] != replayed[position][field]:
                matches[field] = False

    if not matches:
        return Outcome.UNKNOWN
    if all(matches.values()):
        return Outcome.EQUAL if saved.keys() <= replayed.keys() else Outcome.UNKNOWN

    def is_constant(field: str) -> bool:
        return len(saved) > 1 and len({fields.get(field) for fields in saved.values()}) == 1

    is_confirmed = any(is_equal and not is_constant(field) for field, is_equal in matches.items())
    return Outcome.PARTLY_EQUAL if is_confirmed else Outcome.DIFFERENT


class _Observed:
    """Reports the items of an iterator.

    It never calls ``iter()`` on that iterator, because some iterators would start again.
    """

    def __init__(
        self, iterator: Iterator[Any], on_item: Callable[[Any], None], on_end: Callable[[], None]
    ) -> None:
        self._iterator = iterator
        self._on_item = on_item
        self._on_end = on_end

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        try:
            item = next(self._iterator)
        except StopIteration:
            self._on_end()
            raise
        self._on_item(item)
        return item


def _field_digests(item: object) -> dict[str, int]:
    fields = dict(_fields(item, "", 0))
    # A number among the tensors, such as the index of the batch or its loading time, does not
    # identify samples.
    arrays = {
        path: value
        for path, value in fields.items()
        if isinstance(value, torch.Tensor | np.ndarray)
    }
    if arrays:
        fields = dict(arrays)
    shallowest = sorted(fields, key=lambda path: path.count("."))[:_MAX_FIELDS]
    return {path: of_value(fields[path]) for path in shallowest}


def _fields(value: object, path: str, depth: int) -> Iterator[tuple[str, object]]:
    if isinstance(value, torch.Tensor | np.ndarray | np.integer | int | str | bytes):
        yield path, value
    elif isinstance(value, list | tuple | Mapping) and depth < _MAX_NESTING:
        members = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, member in itertools.islice(members, _MAX_FIELDS):
            yield from _fields(member, f"{path}.{key}", depth + 1)


def _to_plain(index: Any) -> Any:
    if isinstance(index, torch.Tensor):
        # Reading it would wait for the device in each step.
        return index.tolist() if index.is_cpu else None
    if isinstance(index, np.ndarray | np.generic):
        return index.tolist()
    return repr(index) if isinstance(index, range | slice) else None
