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

from reknit.worker.state.checks.step_digests import of_value

# The items 1, 4, 16 and so on are hashed, which are ten of the first million.
_SAMPLING_FACTOR = 4
# These bound the cost of hashing an item. Further or deeper fields are not compared.
_MAX_FIELDS = 16
_MAX_NESTING = 4
# If a sampler is this many batches ahead of training, only its first batch can be verified.
_MAX_PREFETCHED = 4096
# The number of recent batches for which `OrderDigest.samples` knows the indices.
_MAX_KEPT_BATCHES = 256
# The only field of a mark that was computed from the indices of a sampler. Checkpoints store this
# name. It cannot be confused with the path of an item, because the two kinds are never compared.
_INDICES_FIELD = ""

# The digest of each field of an item, by the item's position. Positions count from 1.
Marks = dict[int, dict[str, int]]


class SavedOrder(TypedDict):
    """The saved state of an :class:`OrderDigest`."""

    # Whether the marks were computed from the indices of a sampler, and not from items.
    has_indices: bool
    marks: Marks


class Outcome(enum.Enum):
    """The result of comparing the skipped items with the consumed ones."""

    # No difference was found, but the comparison was incomplete or impossible.
    UNKNOWN = enum.auto()
    EQUAL = enum.auto()
    # For example, the labels are equal, but the augmented images are not.
    PARTLY_EQUAL = enum.auto()
    DIFFERENT = enum.auto()


class OrderDigest:
    """Observes either all indices of a sampler or a few items of another iterator, for one epoch.

    Call either :meth:`observe_indices` or :meth:`observe_items`. A digest at a position is a
    *mark*. For example, a snapshot after 20 batches saves the marks of batches 1 and 20 for a
    sampler, or of items 1, 4 and 16 for a stream. The resume passes them to :meth:`expect`, and
    skips 20 batches through the observed iterator, which computes the marks again.
    :meth:`conclude` then compares the two sets.

    A loader may call :meth:`observe_indices` twice, because it discards its first sampler iterator
    unused. The positions are never reset, so each epoch needs a new instance.

    Args:
        read_rng_states: Returns the states of the RNGs that the data and the training steps share.
            A resume omits the steps, so later items that draw from these RNGs cannot be compared.
        only_first_item: Whether later items may depend on the training state, and therefore cannot
            be compared.
    """

    def __init__(self, read_rng_states: Callable[[], object], *, only_first_item: bool) -> None:
        self._verifier = _Verifier(read_rng_states)
        self._indices = _IndexRecorder(self._verifier)
        self._items = _ItemRecorder(self._verifier, only_first_item=only_first_item)
        self._has_indices = False
        self._has_ended = False

    @property
    def _recorder(self) -> _IndexRecorder | _ItemRecorder:
        return self._indices if self._has_indices else self._items

    def keep_indices(self) -> None:
        """Enable :meth:`samples`, before the first index is observed."""
        self._indices.keep_indices()

    def samples(self, position: int) -> list[int]:
        """Return the dataset indices of a recent item.

        The list is empty if the indices are unknown or are not integers.
        """
        return self._indices.samples(position)

    def expect(self, saved: SavedOrder) -> None:
        """Prepare :meth:`conclude`, before the consumed items are skipped."""
        self._verifier.start(saved)

    def observe_indices(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Return an iterator that yields and records the indices of a sampler."""
        self._has_indices = True
        return _Observed(iterator, self._indices.add, self._end)

    def observe_items(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Return an iterator that yields and records items whose indices are not visible."""
        return _Observed(iterator, self._items.add, self._end)

    def state_dict(self, consumed: int) -> SavedOrder:
        """Return the digests of the first ``consumed`` items.

        A loader may have prefetched further ones.
        """
        return SavedOrder(has_indices=self._has_indices, marks=self._recorder.marks(consumed))

    def conclude(self, consumed: int) -> Outcome:
        """Compare the ``consumed`` items that have just been skipped with the expected ones.

        This ends the comparison, but recording continues for later snapshots. The outcome is
        ``UNKNOWN`` without a preceding :meth:`expect`.
        """
        ended_early = self._has_ended and self._recorder.position < consumed
        return self._verifier.conclude(has_indices=self._has_indices, ended_early=ended_early)

    def has_drawn_since_first_item(self) -> bool:
        """Return whether skipping items has advanced the shared RNGs after the first item.

        This reads the current RNG states, so call it directly after :meth:`conclude`.
        """
        return not self._has_indices and self._verifier.has_drawn_since_first_item()

    def _end(self) -> None:
        self._has_ended = True


class _Verifier:
    """Compares the marks of the items that a resume skips with the saved ones.

    The first item precedes all training steps of the epoch, so it is always comparable. If a later
    item draws from an RNG that the steps share, it may differ only because the resume omits those
    steps. Marks are therefore ignored once the RNG states differ from those after the first item.
    """

    def __init__(self, read_rng_states: Callable[[], object]) -> None:
        self._read_rng_states = read_rng_states
        # This is `None` except between `start` and `conclude`.
        self._expected: SavedOrder | None = None
        # This outlasts `conclude`, because `has_drawn_since_first_item` is called after it.
        self._rng_states_after_first_item: object = None
        self._comparable: Marks = {}

    def start(self, expected: SavedOrder) -> None:
        self._expected = expected

    def needs_mark(self, position: int) -> bool:
        """Return whether a running comparison needs the mark at ``position``."""
        if self._expected is None:
            return False
        return position == 1 or position in self._expected["marks"]

    def add(self, position: int, fields: dict[str, int]) -> None:
        """Record a mark if a comparison is running. The first call must have position 1."""
        if self._expected is None:
            return
        rng_states = self._read_rng_states()
        if position == 1:
            self._rng_states_after_first_item = rng_states
        if rng_states == self._rng_states_after_first_item:
            self._comparable[position] = fields

    def conclude(self, *, has_indices: bool, ended_early: bool) -> Outcome:
        expected = self._expected
        self._expected = None
        if expected is None or expected["has_indices"] != has_indices:
            return Outcome.UNKNOWN
        if ended_early:
            return Outcome.DIFFERENT
        return compare(expected["marks"], self._comparable)

    def has_drawn_since_first_item(self) -> bool:
        earlier = self._rng_states_after_first_item
        return earlier is not None and self._read_rng_states() != earlier


class _IndexRecorder:
    """Adds all indices of a sampler to a running hash, which is cheap."""

    def __init__(self, verifier: _Verifier) -> None:
        self._verifier = verifier
        self.position = 0
        self._hasher = xxhash.xxh3_64()
        self._encoder = msgspec.msgpack.Encoder(enc_hook=_to_plain, order="deterministic")
        self._first_hash: int | None = None
        # The running hash after each recent batch, because the sampler is ahead of training.
        self._recent_hashes: collections.deque[int] = collections.deque(maxlen=_MAX_PREFETCHED)
        self._recent_indices: collections.deque[Any] | None = None

    def keep_indices(self) -> None:
        self._recent_indices = collections.deque(maxlen=_MAX_KEPT_BATCHES)

    def add(self, indices: Any) -> None:
        self.position += 1
        # An index can be any object, and this check must not stop training. A batch that cannot be
        # encoded is omitted from the hash in both passes, so a change in it goes unnoticed.
        with suppress(TypeError, ValueError, OverflowError, RecursionError):
            self._hasher.update(self._encoder.encode(indices))
        running_hash = self._hasher.intdigest()
        self._recent_hashes.append(running_hash)
        if self._recent_indices is not None:
            self._recent_indices.append(indices)

        if self.position == 1:
            self._first_hash = running_hash
        if self._verifier.needs_mark(self.position):
            self._verifier.add(self.position, {_INDICES_FIELD: running_hash})

    def marks(self, consumed: int) -> Marks:
        """Return the marks of the first and the last consumed batch."""
        marks: Marks = {}
        if self._first_hash is not None and consumed > 0:
            marks[1] = {_INDICES_FIELD: self._first_hash}
        last_hash = self._entry_at(consumed, self._recent_hashes)
        if last_hash is not None:
            marks[consumed] = {_INDICES_FIELD: last_hash}
        return marks

    def samples(self, position: int) -> list[int]:
        if self._recent_indices is None:
            return []
        indices = self._entry_at(position, self._recent_indices)
        if indices is None:
            return []
        # The round trip converts tensors and arrays to lists, and rejects anything but integers.
        with suppress(TypeError, ValueError, OverflowError, RecursionError, msgspec.DecodeError):
            plain: list[int] | int = msgspec.msgpack.decode(
                self._encoder.encode(indices), type=list[int] | int
            )
            return plain if isinstance(plain, list) else [plain]
        return []

    def _entry_at(self, position: int, recent: collections.deque[Any]) -> Any:
        """Return the entry of the batch at ``position``, or ``None`` if it is not a recent one.

        If the sampler has yielded 10 batches, ``recent[-1]`` is batch 10, and ``recent[-3]`` is 8.
        """
        prefetched = self.position - position
        return recent[-1 - prefetched] if 0 <= prefetched < len(recent) else None


class _ItemRecorder:
    """Hashes items only at a few positions, because they can be large."""

    def __init__(self, verifier: _Verifier, *, only_first_item: bool) -> None:
        self._verifier = verifier
        self._only_first_item = only_first_item
        self.position = 0
        self._next_marked_position: int | None = 1
        self._marks: Marks = {}

    def add(self, item: Any) -> None:
        self.position += 1
        if self.position != self._next_marked_position:
            return
        fields = _field_digests(item)
        self._marks[self.position] = fields
        self._verifier.add(self.position, fields)
        if self._only_first_item:
            self._next_marked_position = None
        else:
            self._next_marked_position = self.position * _SAMPLING_FACTOR

    def marks(self, consumed: int) -> Marks:
        return {
            position: fields for position, fields in self._marks.items() if position <= consumed
        }


def compare(saved: Marks, replayed: Marks) -> Outcome:
    """Compare the digests of two passes.

    For batches that consist of images, labels and a constant mask, the outcome is:

    * ``EQUAL`` if all three match at every saved position.
    * ``PARTLY_EQUAL`` if only the images differ. The labels vary between batches, so their match
      shows that the order is the same.
    * ``DIFFERENT`` if only the mask matches, which it would in any order. A single saved mark
      cannot show that the mask is constant, so the outcome is then ``PARTLY_EQUAL``.
    * ``UNKNOWN`` if nothing differs, but a saved position could not be compared.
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
    """Return the digests of an item's fields by path, such as ``.0`` and ``.1`` for a pair."""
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
    """Yield the comparable values by path. Floats and unknown objects are omitted."""
    if isinstance(value, torch.Tensor | np.ndarray | np.integer | int | str | bytes):
        yield path, value
    elif isinstance(value, list | tuple | Mapping) and depth < _MAX_NESTING:
        members = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, member in itertools.islice(members, _MAX_FIELDS):
            yield from _fields(member, f"{path}.{key}", depth + 1)


def _to_plain(index: Any) -> Any:
    """Convert an index that msgpack cannot encode. An unsupported one is hashed as ``None``."""
    if isinstance(index, torch.Tensor):
        # Reading it would wait for the device in each step.
        return index.tolist() if index.is_cpu else None
    if isinstance(index, np.ndarray | np.generic):
        return index.tolist()
    return repr(index) if isinstance(index, range | slice) else None
