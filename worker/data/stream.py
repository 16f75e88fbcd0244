"""Micro-batches from an iterable dataset. The stream is split into one partition (a lane) per slot.

``Split`` creates the partitions. A dataset that calls ``get_worker_info()`` is split as torch splits it among loader
processes, and a Hugging Face dataset is split as it is among nodes. Every worker reads any other dataset in full and
keeps its own samples.

``Part`` reads one partition and can reopen it at an earlier position. The seed of each sample depends only on its
position, so the result does not depend on which worker read the preceding samples.

``StreamReader`` builds the micro-batch of a slot, possibly in a loader process. ``StreamBatches`` tracks the position
of the run in every partition.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import importlib
import itertools
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader

from reknit.events import Content
from reknit.runtime import _torch_compat, msgpack_codec
from reknit.runtime.errors import UnsupportedInRingMode, UsageError, WireError
from reknit.sampling import stream_position
from reknit.sampling.sample_order import SampleSchedule, slot_seed
from reknit.sampling.stream_position import Cut, LaneNote, Position

from . import content_digest
from .batches import Batches, Collate, Fetch, Fetched
from .prefetch import AHEAD, Key, LoaderFetch, Wanted
from .random_generators import ReachableGenerators, seed_all

_STATE_BYTES = 1 << 16
"""What a stream's state may take in the control piece; one with a larger state is read anew where it is taken over."""
_BACK = 4
"""Steps whose samples are kept, should a slot be computed once more."""
Opened = tuple[Iterator[Any], Callable[[], Any] | None]
"""The samples, and what tells the stream's state between two of them, if it has any."""


@dataclasses.dataclass(frozen=True, slots=True)
class Mark:
    """A place at which a part can be opened."""

    place: int = 0
    state: Any = None  # as the stream has given it
    samples: int = 0  # so many follow of which is known ...
    digest: int = 0  # ... what they are


class Part:
    """See the module.

    Args:
        opens: begins it, or goes on from a state.
        seed: seeds for the sample at a place.
        marked: True for places before which the state is to be noted.
    """

    def __init__(
        self,
        opens: Callable[[Any], Opened],
        seed: Callable[[int], None],
        marked: Callable[[int], bool] = lambda _place: False,
    ) -> None:
        self._opens, self._seed, self._marked = opens, seed, marked
        self.length: int | None = None  # samples in the part, once its end was seen
        self._states: dict[int, Any] = {}
        self._astray = False
        self._iterator: Iterator[Any] | None = None
        self._tell: Callable[[], Any] | None = None
        self._next = 0
        self._held: collections.deque[tuple[int, Any]] = collections.deque()

    def samples(self, begin: int, end: int, mark: Mark | None = None, *, kept: int | None = None) -> list[Any]:
        """Samples `[begin, end)`, as far as there are any.

        Args:
            begin: the first one.
            end: after the last one.
            mark: the nearest place known at which the part can be opened, if it must be.
            kept: from which place on samples may be asked for again; from `begin` on by default.
        """
        kept = begin if kept is None else kept
        first = self._held[0][0] if self._held else self._next
        behind = mark is not None and mark.place > self._next and self.length is None
        if self._iterator is None or begin < first or behind:
            self._open(begin, mark)
        while self._held and self._held[0][0] < kept:
            self._held.popleft()
        self._states = {place: state for place, state in self._states.items() if place >= kept}
        while self._next < end and self._read():
            if self._held[0][0] < kept:
                self._held.popleft()
        return [sample for place, sample in self._held if begin <= place < end]

    def mark(self, place: int, samples: int) -> Mark | None:
        """What is needed to go on at a place whose samples are held; None if the stream cannot."""
        state = self._states.get(place)
        if state is None or self._astray:
            return None
        digest = content_digest.digest([sample for at, sample in self._held if place <= at < place + samples])
        return Mark(place, state, samples, digest) if digest else None

    def _open(self, begin: int, mark: Mark | None) -> None:
        """Some streams do not go on as they did (they lose what is in their shuffle buffer): those are read anew."""
        if mark is not None and mark.place <= begin and not self._astray:
            self._go_to(mark.place, mark.state)
            while self._next < mark.place + mark.samples and self._read():
                pass
            if content_digest.digest([sample for _, sample in self._held]) == mark.digest:
                return
            self._astray = True
        self._go_to(0, None)

    def _go_to(self, place: int, state: Any) -> None:
        self._held.clear()
        self._states.clear()
        self.length, self._next = None, place
        self._seed(place)
        self._iterator, self._tell = self._opens(state)

    def _read(self) -> bool:
        assert self._iterator is not None
        if self.length is not None:
            return False
        if self._next and self._tell is not None and self._marked(self._next):
            self._states[self._next] = self._tell()
        self._seed(self._next)
        try:
            self._held.append((self._next, next(self._iterator)))
        except StopIteration:
            self.length = self._next
            return False
        self._next += 1
        return True


class Info:
    """What `get_worker_info()` gives; it notes whether it was asked how many parts there are."""

    worker_method = "multiprocessing"
    rng = None

    def __init__(self, part: int, parts: int, seed: int, dataset: Any) -> None:
        self.part, self.parts, self.seed, self.dataset = part, parts, seed, dataset
        self.asked = False

    @property
    def id(self) -> int:
        """Number of the part."""
        return self.part

    @property
    def num_workers(self) -> int:
        """Number of parts."""
        self.asked = True
        return self.parts


class Split:
    """A dataset's parts.

    Args:
        dataset: iterable; it is copied for each part.
        parts: how many are wanted.
        seed: seeds all generators.
        root: root of the random numbers, for the seed that `get_worker_info()` tells.
        prepare: a loader's `worker_init_fn`: it may tell the dataset which part to give.

    Attributes:
        dataset: as given.
    """

    def __init__(
        self,
        dataset: Any,
        parts: int,
        seed: Callable[[int], None],
        root: int = 0,
        prepare: Callable[[int], None] | None = None,
    ) -> None:
        self.dataset, self._seed, self._root, self._prepare = dataset, seed, root, prepare
        self.parts = parts  # how many there are: as many as wanted, or 1
        self._by_node = _by_node(dataset)
        if self._by_node is None and (parts > 1 or prepare is not None) and not self._splits_itself():
            self.parts = 1

    def open(self, part: int, epoch: int, state: Any = None) -> Opened:
        """Begin a part in an epoch, or go on from a state."""
        return self._open(part, epoch, state, None)

    def _splits_itself(self) -> bool:
        """True if it asks how many parts there are, and has something for each: there may be fewer files than parts.

        Raises:
            UsageError: `worker_init_fn` splits it by a number of its own.
        """
        first, second = (self._begins(part, max(2, self.parts)) for part in (0, 1))
        (one, asked), (other, _) = first, second
        if self._prepare is not None and not asked and one and other and one != other:
            raise UnsupportedInRingMode(
                "worker_init_fn splits the stream by a number that it does not ask for: parts of it would be missing",
                hint="take it from torch.utils.data.get_worker_info().num_workers",
            )
        if self.parts == 1 or not asked or not one or one == other:
            return False
        return self._begins(self.parts - 1, self.parts)[0] != 0

    def _begins(self, part: int, parts: int) -> tuple[int, bool]:
        """A digest of the first samples of a part, 0 if there are none; and whether it was asked how many there are."""
        info = Info(part, parts, 0, self.dataset)
        self._seed(0)
        try:
            samples = list(itertools.islice(self._open(part, 0, None, info)[0], 2))
        except Exception:  # noqa: BLE001 - some say so if there is nothing for a part; what else is wrong comes again
            samples = []
        return content_digest.digest(samples) if samples else 0, info.asked

    def _open(self, part: int, epoch: int, state: Any, info: Info | None) -> Opened:
        data = self.dataset
        with suppress(TypeError):  # nothing that is gone through could change it then
            data = copy.copy(data)
        own = self._by_node is None
        info = info or Info(part if own else 0, self.parts if own else 1, slot_seed(self._root, epoch, part), data)
        info.dataset = data
        if self._prepare is not None:
            with _torch_compat.worker_info(info):
                self._prepare(info.part)
        if not own and self.parts > 1:
            data = self._by_node(data, rank=part, world_size=self.parts)
        if info.parts == 1:
            info = None
        if callable(getattr(data, "set_epoch", None)):
            data.set_epoch(epoch)
        whose = data if callable(getattr(data, "load_state_dict", None)) else None
        if state is not None and whose is not None:
            whose.load_state_dict(state)
        with _torch_compat.worker_info(info):
            iterator = iter(data)
        if whose is None and callable(getattr(iterator, "load_state_dict", None)):
            whose = iterator
            if state is not None:
                iterator.load_state_dict(state)
        return _read(iterator, info), getattr(whose, "state_dict", None)


def _by_node(dataset: Any) -> Any:
    """Hugging Face's own way to split, if it is one of its streams."""
    kind = getattr(sys.modules.get("datasets"), "IterableDataset", None)  # a script may have a `datasets` of its own
    if not isinstance(kind, type) or not isinstance(dataset, kind) or not hasattr(kind, "n_shards"):
        return None
    return importlib.import_module("datasets.distributed").split_dataset_by_node


def _read(iterator: Iterator[Any], info: Info | None) -> Iterator[Any]:
    while True:
        with _torch_compat.worker_info(info):
            try:
                sample = next(iterator)
            except StopIteration:
                return
        yield sample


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
        self._generators = ReachableGenerators(dataset=split.dataset, collate=collate)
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


class StreamBatches(Batches):
    """Micro-batches of a stream.

    Args:
        loader: over the stream: its processes read, if it has any.
        course: how many steps there are at most.
        collate: list of samples to batch.
        reader: reads.
        cut: how its lanes are cut.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        course: SampleSchedule,
        collate: Collate | None,
        *,
        reader: StreamReader,
        cut: Cut,
    ) -> None:
        super().__init__(loader.dataset, course, collate)
        self._cut = cut
        self._position = self._before = Position()
        self._counted = (-1, 0)
        self._read: dict[tuple[int, int], tuple[int, int, LaneNote | None]] = {}
        self._reached: dict[tuple[int, int], int] = {}
        self._guessed = 0
        first = reader.first()
        if not any(first):
            raise UsageError("the stream given to ring.steps has no sample", hint="check its path and filters")
        self.first_order = content_digest.digest(first)
        self._load = LoaderFetch(loader, reader, self._wanted, self._ahead, home=lambda key: cut.lane(key[2]))

    def close(self) -> None:
        """End the loader's processes."""
        self._load.close()

    # ----------------------------------------------------------------------------------------- where the run stands

    def epoch_of(self, step: int) -> int:
        """Epoch of a step that is being run, or was the last one."""
        return self._at(step).epoch

    def ends_epoch(self, step: int) -> bool:
        """True if nothing was left of the epoch after this step, once it is complete."""
        return self._position.first == step + 1 and step >= 0

    def over(self) -> bool:
        """True if the last epoch has ended."""
        return self._position.over

    def applied(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """A step is complete, whose slots have told this."""
        self._counted = step, stream_position.count(notes, self._cut)
        after = self._position.after(step, notes, self._cut)
        if after.epoch != self._position.epoch:
            self._before = self._position
        self._position = after

    def count(self, step: int) -> int:
        """Samples of a step that is complete."""
        return self._counted[1] if self._counted[0] == step else self.course.batch

    def export(self) -> Any:
        """Where the run stands, as it goes along with the state."""
        return msgpack_codec.plain(self._position)

    def restore(self, position: Any, step: int) -> None:
        """Take over what `export` gave before a step; None: nobody did, so that all steps were in the first epoch."""
        self._guessed = step if position is None else 0
        self._position = Position() if position is None else msgpack_codec.typed(position, Position)
        self._before = self._position
        self._reached.clear()
        self._load.close()

    def _at(self, step: int) -> Position:
        """Where a step belongs: there may be a further pass over the last one of an epoch."""
        return self._position if step >= self._position.first else self._before

    # ---------------------------------------------------------------------------------------------- micro-batches

    def content(self, _seconds: float, /) -> Content:
        """A stream has no numbers by which samples could be compared; see `first_order`."""
        return Content()

    def auditable(self, step: int, /) -> bool:
        """True if it takes no great effort to read another worker's lane."""
        into = self._cut.begin(step - self._position.first, 0)
        return into <= stream_position.CHEAP or len(self._position.states) == self._cut.lanes

    def far(self, step: int, slot: int, /) -> bool:
        """True if its lane must be read a long way first: from its newest state, or from where we read it last."""
        place, lane = self._wanted((0, step, slot)).items, self._cut.lane(slot)
        known = max(place.state[0] if place.state is not None else 0, self._reached.get((place.epoch, lane), 0))
        return self._cut.begin(place.into, 0) - self._cut.begin(known, 0) > stream_position.CHEAP

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Numbers of a slot's samples: by their place in their lane, lane after lane (any thread)."""
        first, end, _ = self._read.get((step, slot), (0, 0, None))
        return tuple(place * self._cut.lanes + self._cut.lane(slot) for place in range(first, end))

    def note(self, step: int, slot: int, /) -> LaneNote | None:
        """What the slot has to say to the others."""
        return self._read.get((step, slot), (0, 0, None))[2]

    def fetch(self, step: int, slot: int) -> Any:
        """Return the batch of a slot, and seed for what the script does with it."""
        self._got = self._load((self._at(step).epoch, step, slot))
        position = self._at(step)
        self._reached = {key: into for key, into in self._reached.items() if key[0] == position.epoch}
        self._reached[position.epoch, self._cut.lane(slot)] = step - position.first
        self._read = {key: value for key, value in self._read.items() if key[0] >= step - 1}
        self._read[step, slot] = self._got.about
        self.seed_all(slot_seed(self.course.seed, step, slot) ^ 1)
        return self._got.batch

    def _wanted(self, key: Key) -> Wanted:
        _, step, slot = key
        position = self._at(step)
        last = self.course.endless and position.epoch + 1 >= self.course.epochs
        state = position.states.get(self._cut.lane(slot))
        place = Place(position.epoch, step - position.first, slot, last, state, guessed=0 < step == self._guessed)
        return Wanted(key, slot_seed(self.course.seed, step, slot), place)

    def _ahead(self, key: Key) -> Iterator[Key]:
        """This worker's slots from one on, as if the epoch went on: what is behind its end is thrown away."""
        epoch, now, _ = key
        if epoch == self._position.epoch:
            for step in range(now, min(now + AHEAD, self.course.steps)):
                yield from (one for slot in self.owned(step) if (one := (epoch, step, slot)) > key)


def batches_of_stream(
    loader: DataLoader[Any],
    *,
    size: int | None,
    slots: int,
    epochs: int,
    seed: int,
    collate: Collate | None,
    steps: int | None = None,
) -> StreamBatches:
    """Micro-batches of a stream.

    Args:
        loader: over it; what it says of batches is not looked at, but for `drop_last`.
        size: samples of a micro-batch; None: a sample is a batch already.
        slots: lanes, and slots of a step.
        epochs: how often it is gone through, unless `steps` are said.
        seed: root of the random numbers.
        collate: list of samples to batch.
        steps: of the whole run: the stream begins anew as often as it takes.

    Raises:
        UsageError: it can be gone through only once, or has no sample.
    """
    dataset: Any = loader.dataset
    if iter(dataset) is dataset:
        raise UnsupportedInRingMode(
            f"{type(dataset).__name__} can be gone through only once, and each worker reads its own part",
            hint="give ring.steps something whose __iter__ begins anew: a torch.utils.data.IterableDataset",
        )
    course = SampleSchedule.of_stream(size or 1, slots, epochs, seed, steps=steps)
    split = Split(dataset, slots, Batches(dataset, course, collate).seed, seed, loader.worker_init_fn)
    cut = Cut(slots, size or 1, split.parts, drop_last=loader.drop_last and size is not None)
    reader = StreamReader(split, cut, collate, whole=size is None, seed=seed)
    return StreamBatches(loader, course, collate, reader=reader, cut=cut)
