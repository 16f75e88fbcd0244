"""Micro-batches of a stream: one lane a slot, each read by whoever has the slot, from where the run stands in it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from torch.utils.data import DataLoader

from reknit.events import Content
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.sampling import stream_position
from reknit.sampling.sample_order import Course, slot_seed
from reknit.sampling.stream_position import Cut, LaneNote, Position
from reknit.worker.data import content_digest
from reknit.worker.data.batches import Batches, Collate
from reknit.worker.data.loader.loader_batches import AHEAD
from reknit.worker.data.loader.prefetch import Key, LoaderFetch, Wanted

from .reader import Place, StreamReader
from .split import Split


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
        self, loader: DataLoader[Any], course: Course, collate: Collate | None, *, reader: StreamReader, cut: Cut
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


def of(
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
    course = Course.of_stream(size or 1, slots, epochs, seed, steps=steps)
    split = Split(dataset, slots, Batches(dataset, course, collate).seed, seed, loader.worker_init_fn)
    cut = Cut(slots, size or 1, split.parts, drop_last=loader.drop_last and size is not None)
    reader = StreamReader(split, cut, collate, whole=size is None, seed=seed)
    return StreamBatches(loader, course, collate, reader=reader, cut=cut)
