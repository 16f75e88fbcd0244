"""Gives a Trainer the micro-batches of its own loader, and finds the same ones in another process.

See "The data of a Trainer" in docs/design/integrations.md.

A sampler or a stream is a running Python iterator, which cannot be saved. Another process therefore
*replays* the epoch: it sets the attributes of the data objects to the values that they had at the
epoch's start, iterates again, and repeats each change that a callback has made in between. It skips
all micro-batches except those of the *window*, which consists of the latest few steps, and whose
digests it compares.

Every worker draws all micro-batches, but `MicroBatchLoads` loads only those that it needs.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NoReturn

import msgspec

from reknit._utils.errors import NEW_RUN_HINT
from reknit.events import DatasetFingerprint
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.job.sampling.stream_position import LaneNote
from reknit.worker.device.generators import preserve_rng, seed_all
from reknit.worker.process.script_misuse import warn_once
from reknit.worker.ring.data.batches import Batches, EpochOrder, Fetched, derive_seed
from reknit.worker.ring.data.stream import StreamBatches
from reknit.worker.state.loaders import index_sampler

from .data_attributes import DataAttributes, Moment
from .live_division import MicroBatch, MicroBatchLoads
from .live_position import EpochPosition, WindowStep
from .live_sources import Item, LiveSource, Plan, Start
from .script_loader import ScriptLoader

_WINDOW_BATCHES = 8  # Fewer could match by chance.
_MAX_HISTORY_BYTES = 1 << 24
_EMPTY = Fetched(None, 0)


class LiveBatches(Batches):
    """The micro-batches of a Trainer. Call `begin_epoch`, and then `load` for each step."""

    def __init__(self, script: ScriptLoader, schedule: SampleSchedule) -> None:
        loader = script.loader
        self._source = source = LiveSource(loader, schedule.seed, schedule.slots)
        super().__init__(source.seeded_dataset, schedule)
        self._seeder = source.seeder
        self.has_progressed = source.has_progressed
        self._is_stream = source.is_stream
        self._script = script
        self.loads = MicroBatchLoads(source.demand, self._is_wanted, self._returned_to)
        self.loads.digests_all = self._is_stream
        self.loads.spacing = schedule.slots if script.is_standard else 1
        self._expected: dict[int, set[int]] = {}  # A cache, by step.
        self._fetched_slots = collections.deque([set[int]()] * 3, maxlen=3)  # Of recent steps.
        self._is_persistent = bool(loader.num_workers and loader.persistent_workers)
        self._window_steps = max(2, -(-_WINDOW_BATCHES // schedule.slots))
        self._position = EpochPosition()
        self._attributes: DataAttributes | None = None  # None until an epoch has been opened.
        self._items: Iterator[Item] | None = None  # None until it has reached the position.
        self._history_bytes = 0
        self._taken = self._round = 0
        self._ahead = collections.deque[MicroBatch]()
        self._loaded: list[MicroBatch] = []  # The micro-batches of the window's last step.
        self._drawn_epochs = 0  # Those that this process's sampler has started.
        # Until the first epoch is opened, if `prepare` has drawn any.
        self._restart: Callable[[str], NoReturn] | None = None
        self._initial_state = script.read_state(is_persistent=self._is_persistent)
        self._has_loaded_state = False
        self._skips_to = 0  # The step of a state that has no position.
        self._partitions: StreamBatches | None = None  # The stream of a run that 0.6.0 has started.

    # -------------------------------------------------------------------------------- The Trainer

    @property
    def fills_steps(self) -> bool:
        """Whether an epoch's last step is full, because a partitioned stream starts again."""
        return self._partitions is not None

    @property
    def is_divisible(self) -> bool:
        """Whether a worker can avoid loading some micro-batches."""
        return not (self._partitions or (self._is_stream and self._script.loader.num_workers))

    def begin_epoch(self, step: int) -> tuple[int, int]:
        """Return the epoch of the next step, and the number of its completed steps."""
        position = self._position
        if self.has_epoch_ended(step):
            self._position = following = EpochPosition(position.epoch + 1, step)
            if self._is_persistent:
                following.fork_epoch, following.at_fork = position.fork_epoch, position.at_fork
                following.changed, following.lost = position.changed, position.lost
            else:
                self._attributes = None
            self._items = None
        return self._position.epoch, step - self._position.first_step

    def has_epoch_ended(self, step: int) -> bool:
        """Return whether the current epoch is known to end before a step."""
        position = self._position
        if self._partitions and (length := self._script.length):
            return (step - position.first_step) * self.schedule.slots >= length
        return position.has_ended and step - position.first_step >= position.loaded_steps

    def load(self, step: int) -> int:
        """Start to load a step, and return the number of its slots, or 0 if the epoch has ended."""
        if self._partitions:
            return len(self._partitions.fetch_all(step))
        done = step - self._position.first_step
        if self._items is None:
            self._open()
        if done >= self._position.loaded_steps:
            if self._position.has_ended:
                return 0
            self._load_next(done)
        return len(self._loaded) if done < self._position.loaded_steps else 0

    def inspect(self, step: int, slot: int) -> Fetched | None:
        """Return a micro-batch for counting, or None if `load_in_order` must come first."""
        self.load(step)
        return self.loads.try_load(self._loaded[slot])

    def samples_digest(self) -> int:
        """Return what shows that the workers read the same stream, although they divide it."""
        if not self._is_stream or self.loads.mode != "divided":
            return 0
        return self._keys_digest()

    def _keys_digest(self) -> int:
        return derive_seed(str([each.item.keys_digest for each in self._loaded]))

    def forget(self, slot: int) -> None:
        """Make `fetch` load a micro-batch of the latest step again, if that has no effects."""
        if self.loads.mode == "divided" and slot < len(self._loaded):
            self._loaded[slot].fetched = None

    def can_reload(self) -> bool:
        """Return whether `forget` has an effect."""
        return not self._partitions and self.loads.mode == "divided"

    def load_in_order(self) -> None:
        """Load all micro-batches on this worker, from the latest step on."""
        self.loads.load_in_order()
        self._record_loading()

    # ----------------------------------------------------------------------------------- The ring

    def prepare(self, step: int, restart: Callable[[str], NoReturn], /) -> Generator[None]:
        """Draw a custom sampler's earlier epochs, although no callback has run yet."""
        epochs = self._undrawn_epochs(step // self.schedule.steps_per_epoch)
        if not epochs:
            return
        self._restart = restart
        # The sampler may fail until a callback has completed its setup.
        with preserve_rng(), self._find_attributes().preserved(), suppress(Exception):
            for epoch in epochs:
                self._draw_epoch(epoch)
                yield

    def used_slots(self, step: int) -> int:
        """Return the number of slots, which includes empty ones unless the epochs are regular."""
        position = self._position
        is_regular = position.first_step == position.epoch * self.schedule.steps_per_epoch
        if self._script.length is None or self._is_stream or not is_regular:
            return self.schedule.slots
        return self.schedule.used_slots(step)

    def fetch(self, step: int, slot: int) -> Fetched:
        """Return a micro-batch, and seed the generators for its forward pass."""
        if self._partitions:
            fetched = self._partitions.fetch(step, slot)
        else:
            fetched = self.loads.get(self._loaded[slot]) if slot < self.load(step) else _EMPTY
            self._fetched_slots[-1].add(slot)
        # Dropout must not repeat the numbers of the augmentations.
        self._seeder.seed(slot_seed(self.schedule.seed, step, slot) ^ 1)
        return fetched

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Return IDs for the samples of a micro-batch, if it belongs to the latest step."""
        if self._partitions:
            return self._partitions.samples(step, slot)
        is_latest = step + 1 == self._position.first_step + self._position.loaded_steps
        return self._loaded[slot].item.samples if is_latest and slot < len(self._loaded) else ()

    def count(self, step: int) -> int:
        """Return the number of samples in the step that was committed last."""
        if self._partitions:
            return self._partitions.count(step)
        return sum(len(each.item.samples) for each in self._loaded)

    def epoch_of(self, step: int) -> int:
        """Return the epoch of the current or the next step."""
        return self._position.epoch + self.has_epoch_ended(step)

    def epoch_order(self, step: int, /) -> EpochOrder | None:
        """Describe a standard sampler's permutation in its first step, without drawing it."""
        samples = self._script.distinct_samples
        if samples is None or step != self._position.first_step:
            return None
        digest = derive_seed(f"permutation/{self.schedule.seed}/{self._position.epoch}")
        return EpochOrder(range(self.schedule.batches), digest, samples, samples)

    def order_digest(self, _step: int, /) -> int:
        """Return a digest of the latest step's keys, or of the content of an undivided stream."""
        if not self._is_stream:
            return self._keys_digest()
        digests = [each.content_digest for each in self._loaded]
        return derive_seed(str(digests)) if self.loads.mode == "whole" and all(digests) else 0

    def fingerprint(self, seconds: float, /) -> DatasetFingerprint:
        """Hash samples, and leave the dataset's attributes as they are."""
        with self._find_attributes().preserved():
            return super().fingerprint(seconds)

    def advance_after_commit(self, step: int, notes: Sequence[tuple[int, LaneNote]]) -> None:
        """Advance the partitions, if any. Otherwise, loading has advanced the position."""
        if self._partitions:
            self._partitions.advance_after_commit(step, notes)

    def close(self) -> None:
        """Stop the loader processes."""
        self._source.reset(Plan())
        self._items = self._attributes = None
        if self._partitions:
            self._partitions.close()

    def export(self) -> Any:
        """Return the position, with the history of the attributes that have changed."""
        if self._partitions:
            return self._partitions.export()
        if self._skips_to:
            return b""
        position = self._position
        if self._attributes is not None:
            attributes = self._record_changes(thorough=not self._script.is_standard)
            among_changed = attributes.among_changed
            replace = msgspec.structs.replace
            position = replace(
                position,
                window=[replace(old, values=among_changed(old.values)) for old in position.window],
                at_fork=among_changed(position.at_fork) if self._is_persistent else {},
                at_start=among_changed(position.at_start),
                current=among_changed(attributes.values),
                changed=attributes.changed,
                lost=attributes.lost,
            )
        return msgspec.msgpack.encode(msgspec.structs.replace(position, loading=self.loads.mode))

    def restore(self, position: Any, step: int) -> None:
        """Adopt a position. The next `load` replays the epoch, unless this process is there."""
        self._skips_to = 0
        if not isinstance(position, bytes) or not position:
            self.close()
            slots, length = self.schedule.slots, self._script.length
            epoch, done = divmod(step, -(-length // slots)) if length else (0, step)
            self._position = EpochPosition(epoch, step - done, fork_epoch=epoch)
            if not (isinstance(position, dict) and self._restore_partitions(position, step)):
                self._skips_to = step
            return

        own, received = self._position, msgspec.msgpack.decode(position, type=EpochPosition)
        if self._items is not None and received.window and own.progress() == received.progress():
            return
        self.close()
        self._position = received
        self.loads.mode = received.loading
        self._history_bytes = sum(map(len, received.changes))
        if received.current:
            self._find_attributes().apply(received.current)

    def _restore_partitions(self, position: dict[str, Any], step: int) -> bool:
        """Continue a stream with one partition for each slot, unless that order leaks samples."""
        loader = self._script.loader
        partitions = self._partitions or StreamBatches(loader, self.schedule)
        if partitions.is_split_by_position:
            warn_once(
                "leaking partitions",
                "warning: an earlier version of reknit has partitioned this stream, although it "
                "selects samples by their position, as skip() and take() do. The first "
                f"{step} steps may have trained on samples that were held out. The run continues "
                f"in the stream's own order; for a reliable validation, {NEW_RUN_HINT}",
            )
            return False
        partitions.restore(position, step)
        self._partitions = partitions
        self.has_progressed = partitions.has_progressed
        return True

    # ------------------------------------------------------------------------------------ Loading

    def _find_attributes(self) -> DataAttributes:
        attributes = self._script.find_attributes()
        if self._position.changed:
            attributes.continue_from(self._position.changed, self._position.lost)
        return attributes

    def _open(self) -> None:
        """Start the epoch, and reach the position in it."""
        position = self._position
        skips_to, self._skips_to = self._skips_to, 0
        self._seeder.search_again()
        if self._restart and (skips_to or self._drawn_epochs > position.epoch):
            self._restart("the run has returned to an earlier state")
        if not self.is_divisible:
            self.loads.mode = "whole"
        if skips_to:
            self._draw_earlier_epochs()
            self._skip(skips_to - position.first_step)
            return
        if self._drawn_epochs < position.epoch:
            with self._find_attributes().preserved():
                self._draw_earlier_epochs()
        if position.window or (self._needs_fork() and not self._attributes):
            self._replay()
        else:
            self._begin(Start())
        self._restart = None

    def _begin(self, start: Start) -> None:
        position = self._position
        if self._is_persistent and self._attributes:  # The history since the fork still matters.
            self._attributes.poll(self._seeder.generators())
        else:
            self._attributes = self._find_attributes()
            position.at_fork = self._attributes.values
        position.at_start = self._attributes.values
        self._history_bytes = 0
        self._iterate(position.epoch, start)
        self._record_loading()

    def _needs_fork(self) -> bool:
        """Return whether the loader processes have the script's objects of an earlier epoch."""
        return self._is_persistent and self._position.epoch > self._position.fork_epoch

    def _iterate(self, epoch: int, start: Start) -> None:
        if self._has_loaded_state and not start.states:
            # A stream may keep a loaded state, and start from it again.
            with self._find_attributes().preserved():
                stream: Any = self._script.loader.dataset
                stream.load_state_dict(self._initial_state)
        self._has_loaded_state = bool(start.states) and not self._script.loader.num_workers
        self._drawn_epochs = epoch + 1
        self._seeder.seed(derive_seed(f"epoch/{self.schedule.seed}/{epoch}"))
        self._script.set_epoch(epoch)
        self._items = self._source.open(epoch, self._position.first_step)
        self._taken, self._round = start.index, start.round
        self._ahead.clear()

    def _record_changes(self, *, thorough: bool = False) -> DataAttributes:
        """Add what the script has changed since the latest load to the history."""
        attributes, position = self._attributes, self._position
        assert attributes is not None
        lost = len(attributes.lost)
        new, has_objects = attributes.poll(self._seeder.generators(), thorough=thorough)
        if has_objects:
            self._seeder.search_again()
        if new and position.window:
            entry = msgspec.msgpack.encode((position.loaded_steps, new))
            if self._history_bytes + len(entry) <= _MAX_HISTORY_BYTES:
                position.changes.append(msgspec.Raw(entry))
                self._history_bytes += len(entry)
            else:
                attributes.lost |= new.keys()
        if len(attributes.lost) > lost:  # A later load could not return to the earlier values.
            self.loads.mode = "whole"
        return attributes

    def _record_loading(self) -> None:
        """Accept what drawing and loading have changed, which a replay repeats by itself."""
        assert self._attributes is not None
        self._attributes.poll(self._seeder.generators(), after_load=True)

    def _load_next(self, done: int) -> None:
        position = self._position
        attributes = self._record_changes()
        load = WindowStep(done, self._taken, self._round, attributes.values)
        self._expected.clear()
        self._fetched_slots.append(set())
        load.digests = self._take(done)
        if self.loads.mode == "untested":
            # The iterators of a stream determine its order, and every worker advances them.
            self.loads.end_test(has_failed=not self._is_stream and attributes.has_iterator)
        self._record_loading()
        if self._loaded:
            position.window = [*position.window, load][-self._window_steps :]

    def _take(self, done: int) -> list[tuple[int, int]]:
        """Take a step's micro-batches and the lookahead, and return the digests of the new ones."""
        assert self._items is not None
        position, length = self._position, self._script.length
        first = done * self.schedule.slots
        end = first + self.schedule.slots
        if length is not None and end >= length:
            end, position.has_ended = length, True

        taken = []
        moment = None
        while self._taken < end + self._script.lookahead:
            item = next(self._items, None)
            if item is None:
                position.has_ended = True
                break
            if item.state:
                position.add_state(item, self._taken, self._round)
            # A sampler or a stream may configure the dataset or the collator for each micro-batch.
            if self.loads.mode == "divided" and not (moment and self._script.is_standard):
                moment = self._moment()
            taken.append(MicroBatch(item, self._taken, done, moment))
            self._taken, self._round = self._taken + 1, item.round
            self.loads.add(taken[-1], is_first=len(taken) == 1, is_replayed=not self._attributes)

        # A replay can start after the first micro-batches of its step.
        self._ahead += taken
        count = len(self._ahead) - max(0, self._taken - end)
        self._loaded = [self._ahead.popleft() for _ in range(count)]
        return [(each.item.keys_digest, each.content_digest) for each in taken]

    def _moment(self) -> Moment | None:
        if self._attributes is None:  # A replay is in progress.
            return None
        self._record_loading()
        return self._attributes.moment()

    @contextmanager
    def _returned_to(self, batch: MicroBatch) -> Iterator[None]:
        """Show the script's objects as they were when a micro-batch was drawn."""
        position = self._position
        with ExitStack() as stack:
            if batch.moment:
                stack.enter_context(self._record_changes().returned_to(batch.moment))
            if batch.done + 1 < position.loaded_steps:
                at_step = self._script.at_step(position.epoch, position.first_step, batch.done)
                stack.enter_context(at_step)
            yield

    def _is_wanted(self, index: int) -> bool:
        done, slot = divmod(index, self.schedule.slots)
        if self._attributes is None:  # After this replay, the attributes have their latest values.
            return self._is_stream or done + 1 >= self._position.loaded_steps
        step = self._position.first_step + done
        if step not in self._expected:
            # A worker may have to repeat some slots of its peers in each step.
            repeated = self._fetched_slots[0] & self._fetched_slots[1]
            self._expected[step] = {*self.expected_slots(step), *repeated}
        return slot in self._expected[step]

    # ---------------------------------------------------------------------------------- Replaying

    def _draw_earlier_epochs(self) -> None:
        """Advance what a sampler carries between epochs, such as a generator or an iterator."""
        for epoch in self._undrawn_epochs(self._position.epoch):
            self._draw_epoch(epoch)

    def _undrawn_epochs(self, end: int) -> range:
        is_independent = self._script.is_standard or self._is_stream
        return range(0) if is_independent else range(self._drawn_epochs, end)

    def _draw_epoch(self, epoch: int) -> None:
        script = self._script
        limit = script.length and script.length + script.lookahead
        with script.at_step(epoch, epoch * self.schedule.steps_per_epoch, 0):
            script.set_epoch(epoch)
            seed_all(self.schedule.seed + epoch)
            self.has_progressed.value = True
            collections.deque(itertools.islice(index_sampler(script.loader), limit), maxlen=0)
        self._drawn_epochs = epoch + 1

    def _skip(self, steps: int) -> None:
        """Reach a step without a history, for example that of a Trainer's own checkpoint."""
        script, position = self._script, self._position
        # The latest step must be in the window, because it has loaded the lookahead.
        index = max(0, steps - 1) * self.schedule.slots
        index += script.lookahead if index else 0
        lanes = (script.loader.num_workers or 1) if self._is_stream else 1
        start = Start(index, index) if script.is_standard else Start()
        self._source.reset(Plan(position.epoch, start, index // lanes))
        self._begin(start)
        for done in range(start.index // self.schedule.slots, steps):
            with script.at_step(position.epoch, position.first_step, done):
                if done + 1 < steps:
                    self._take(done)
                else:
                    self._record_loading()
                    self._load_next(done)
            if position.has_ended:
                break

    def _replay(self) -> None:
        """Try the cheapest way to the position first, and leave the attributes as they are."""
        saved = self._position
        attributes = self._find_attributes()
        self._attributes = None
        can_load_state = self._initial_state is not None
        for plan in saved.plans(
            is_standard=self._script.is_standard, can_load_state=can_load_state
        ):
            self._position = msgspec.structs.replace(saved, has_ended=False, starts=[])
            # A stream may fail to load its state.
            with attributes.preserved(), suppress(*[Exception] if plan.start.states else []):
                if self._follow(plan, saved, attributes):
                    break
        else:
            if self._restart:
                self._restart("the sampler's earlier epochs must be drawn after on_train_begin")
            self._script.report_difference(saved)
        self._position = saved
        self._seeder.search_again()
        self._attributes = self._find_attributes()
        if saved.window:  # The script may have changed an attribute since the state was captured.
            later = self._attributes.among_changed(self._attributes.values).items()
            new = {place: value for place, value in later if value != saved.current.get(place)}
            saved.changes.append(msgspec.Raw(msgspec.msgpack.encode((saved.loaded_steps, new))))
        # An attribute that changes from now on has had its current value all along.
        unchanged = {p: v for p, v in self._attributes.values.items() if p not in saved.changed}
        saved.at_fork = unchanged | saved.at_fork
        saved.at_start = unchanged | saved.at_start
        for load in saved.window:
            load.values = unchanged | load.values
        if not saved.window:
            self._begin(Start())

    def _follow(self, plan: Plan, saved: EpochPosition, attributes: DataAttributes) -> bool:
        """Replay the epoch, and return whether the window has the saved digests."""
        script = self._script
        self._source.reset(plan)
        if self._needs_fork():
            attributes.apply(saved.at_fork)
            script.set_epoch(saved.fork_epoch)
            self._source.start_processes()
            is_complete = self._is_stream and plan == Plan(saved.epoch)
            for epoch in range(saved.fork_epoch, saved.epoch) if is_complete else ():
                script.set_epoch(epoch)
                collections.deque(self._source.open(epoch, 0), maxlen=0)
        if not saved.window:
            return True

        attributes.apply(saved.at_start)
        self._seeder.search_again()
        with script.at_step(saved.epoch, saved.first_step, 0):
            self._iterate(saved.epoch, plan.start)
        changes = saved.changes_by_step()
        window = {load.done: load for load in saved.window}
        first = max(0, plan.start.index - script.lookahead) // self.schedule.slots
        is_same = True
        for done in sorted({*changes, *range(first, saved.loaded_steps)} - {saved.loaded_steps}):
            if values := changes[done] | (window[done].values if done in window else {}):
                attributes.apply(values)
                self._seeder.search_again()
            if done >= first:
                with script.at_step(saved.epoch, saved.first_step, done):
                    digests = self._take(done)
                if done in window:
                    is_same &= saved.matches(digests, window[done], plan, is_stream=self._is_stream)
        return is_same
