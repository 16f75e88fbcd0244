"""Restores the order of a loop's data after a restart, and reports a resume whose order differs.

A resume within an epoch returns the variables of the pipeline to the start of that epoch, skips the
consumed batches, and compares them with a digest. A loader that was idle at the snapshot gets the
values with which its latest loop had ended, which the enclosing loop keeps in a *site*::

    for epoch in state.loop(range(10)):
        for batch in state.loop(first_loader):  # Site 0, with one loop in each epoch.
            ...
        for batch in state.loop(second_loader):  # Site 1.
            ...

An observed difference enters the verdict of the resume check. A possible one is only a warning.
"""

from __future__ import annotations

import dataclasses
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, TypedDict

import numpy as np
import torch
import xxhash
from msgspec import DecodeError, msgpack

from reknit._compat.torch_features import LOADER_ITERATOR
from reknit._compat.torch_internals import persistent_iterator
from reknit._utils.errors import StateError
from reknit.checkpoint.description import Condition
from reknit.worker.process.script_misuse import advise
from reknit.worker.restart.checks.step_digests import of_value
from reknit.worker.restart.checks.verdict import Severity
from reknit.worker.state.items import random_state
from reknit.worker.state.items.items import Items
from reknit.worker.state.loaders import (
    END,
    has_exact_position,
    is_indexed,
    is_out_of_order,
    is_prepared,
    is_replayed_stream,
)

from .iterators import WorkerLoaders
from .pipeline import DatasetLengths, Histories, History, Pipeline, SavedVariable, Variable

if TYPE_CHECKING:
    from reknit.worker.restart.session import Session

# Limits the size of a snapshot. Any further inner loop of an iteration still resumes within its
# epoch, but a restart between two of its epochs restores no variables.
_MAX_SITES = 16
_SAMPLING_FACTOR = 4  # The items 1, 4, 16 and so on are hashed, which are ten of the first million.
_MAX_FIELDS = 16  # These two bound the cost of hashing an item.
_MAX_NESTING = 4
_MAX_PREFETCHED = 4096  # If a sampler is further ahead, only its first batch can be verified.
_MAX_KEPT_BATCHES = 256
_COMPARED_SAMPLES = 32  # Enough for a random flip to change one of them.
# An index can be any object, and a failure to encode it must not stop training.
_ENCODING_ERRORS = (TypeError, ValueError, OverflowError, RecursionError, DecodeError)

_ONLY_WHILE_IN_USE = (
    "the loader alternates with other loaders or is also iterated outside this loop, so reknit "
    "cannot restore its random generators and epoch counters between epochs. Derive the order from "
    "the epoch, as sampler.set_epoch(epoch) does"
)

Marks = dict[int, dict[str, int]]
"""The digest of each field of an item, by the item's position. Positions count from 1."""


class Context:
    """What all loops of a process share. Each training sets its ``items`` and ``device``."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.device: torch.device | None = None
        self.histories = Histories()
        self.report_difference = session.resume_check.report_difference
        self.workers = WorkerLoaders({}, self.warn, self.report_difference)
        # The saved variables of idle loaders, until a loop starts with matching ones.
        self.unclaimed: list[SavedVariable] = []
        self.clear_training()

    def clear_training(self) -> None:
        """Drop the items and the callbacks of a training."""
        self.items = Items({})
        # A resume calls this before it loads the batch again that Accelerate had prefetched.
        self.before_prefetch: Callable[[], None] = lambda: None
        # It receives the number of items that a sampler or a stream has yielded in this loop.
        self.before_item: Callable[[int], None] = lambda _: None

    def warn(self, iterable: object, reason: str) -> None:
        """Print once why a loop may not resume exactly."""
        self.session.group.report_once(
            f"warning: a loop over a {type(iterable).__name__} may not resume exactly: {reason}"
        )

    def warn_inexact(self, iterable: object, reason: str) -> None:
        """Warn about a problem that has affected this resume, and add it to the verdict."""
        self.warn(iterable, reason)
        self.session.resume_check.note_caveat(
            f"the {type(iterable).__name__} may yield other data than without the restart",
            f"Cause: {reason}.",
        )

    def names_of(self, value: object) -> set[str]:
        """Return the names under which an object is declared in the ``State``."""
        return {name for name, item in self.items.values.items() if item is value}

    def generator_states(self) -> object:
        """Return a value that changes with each draw from a global or a declared generator."""
        return random_state.capture(self.items.device()), of_value(self.items.generator_states())


@dataclasses.dataclass
class _Site:
    """What the earlier loops at one place in the script have left behind."""

    # The final values of the variables that the latest loop has changed. Empty while a loop runs.
    at_end: list[SavedVariable]
    # What the script does to each of them before the next loop, by first path. The end of the
    # first loop only assumes this, and the start of each further one observes it.
    between_loops: dict[str, Literal["kept", "reset", "changed", "unknown"]]
    lengths: DatasetLengths
    is_length_exact: bool | None = None  # Whether all complete loops have yielded `len()` items.

    # The remaining fields describe this process, and are not saved.
    follows_restart: bool = False  # No new epoch has started since the site was restored.
    has_loaded_position: bool = False
    used: set[History] | None = None  # The variables of the latest loop, if one has run.
    assumed: tuple[str, ...] = ()  # The paths that were restored because they seemed to be kept.

    def behavior(self, saved: SavedVariable) -> str:
        return self.between_loops[saved["paths"][0]]


class SavedOrder(TypedDict):
    """The saved state of a :class:`DataOrder`."""

    variables: list[SavedVariable]  # At the start of the loop, or at its end if it has ended.
    marks: Marks
    lengths: list[DatasetLengths]  # At the start and at the snapshot, because datasets may grow.
    running_loaders: list[str]  # The wrapped loaders whose persistent workers had already started.
    sites: dict[int, list[Any]]  # The saved fields of the site of each inner loop, by ordinal.


class DataOrder:
    """The data order of one pass over an iterable.

    The loop calls :meth:`start` or :meth:`resume` before it creates its iterator, passes its items
    or indices through ``digest``, calls :meth:`watch` after each item, and finally :meth:`end`.
    """

    def __init__(
        self, context: Context, iterable: Any, enclosing: DataOrder | None, ordinal: int
    ) -> None:
        self._context = context
        self._session = context.session
        self._iterable = iterable
        self._name = type(iterable).__name__
        self._pipeline = pipeline = Pipeline(iterable, context.histories)
        self._lengths = pipeline.dataset_lengths()
        self.sites: dict[int, _Site] = {}
        self._site = _Site([], {}, {})
        if enclosing and ordinal < _MAX_SITES:
            self._site = enclosing.sites.setdefault(ordinal, self._site)
        # What to do if the epoch has fewer than `len()` items, which may also be an estimate.
        self._on_short_epoch: Literal["report", "raise"] | None = None
        self._running_loaders: list[str] = []
        self._num_changes: Counter[Variable] = Counter()
        self.has_dataset = pipeline.has_dataset
        self.has_dataset_length_changed = False
        # A wrapper such as `tqdm(loader)` creates their iterators, which hides their indices.
        self.wrapped_loaders = {
            path: loader
            for path, loader in pipeline.loaders.items()
            if path and not is_prepared(iterable)
        }
        self.digest = OrderDigest(
            context.generator_states,
            context.before_item,
            # Without a dataset, later items may depend on the model, so a replay can differ.
            only_first_item=not self.has_dataset,
            keeps_indices=self._session.guard.replay is not None,
        )

    def _warn(self, reason: str) -> None:
        self._context.warn(self._iterable, reason)

    def _describe(self, saved: SavedVariable) -> str:
        return self._name + saved["paths"][0].rpartition(":")[0]

    def start(self) -> None:
        """Start from the first item. After a restart, restore what the previous epoch had left."""
        site = self._site
        previous = list(self._pipeline.match(site.at_end))
        if site.used is not None:
            self._observe_between_loops(previous)
        elif previous and site.lengths == self._lengths:
            self._restore_between_loops(previous)
        # Each Trainer prepares a new loader, and a declared Accelerator restores a script's own.
        elif self.has_dataset and not is_prepared(self._iterable):
            # A new loader with the same seed looks the same, so these values are not restored.
            unclaimed = self._pipeline.match(self._context.unclaimed)
            if any(variable.digest == saved["initial"] for variable, saved in unclaimed):
                self._context.warn_inexact(
                    self._iterable,
                    "the loader may have been used by a training that finished before the restart. "
                    "In that case, its random generators and epoch counters were not restored, so "
                    "earlier shuffles repeat. Create a new loader for each training",
                )
        if site.follows_restart and site.is_length_exact:
            self._on_short_epoch = "raise" if site.has_loaded_position else "report"
        site.follows_restart = False
        self._record_start()

    def _restore_between_loops(self, previous: list[tuple[Variable, SavedVariable]]) -> None:
        for variable, saved in previous:
            if not variable.is_untouched(saved):
                continue
            match self._site.behavior(saved):
                case "kept":
                    variable.restore(saved)
                    self._site.assumed += (saved["paths"][0],)
                case "changed":
                    self._context.warn_inexact(self._iterable, _ONLY_WHILE_IN_USE)
                case "unknown":
                    self._context.warn_inexact(
                        self._iterable,
                        f"{self._describe(saved)} was not restored, because one epoch could not "
                        "show whether the next one continues from it. If it counts epochs, set it "
                        "before each epoch",
                    )

    def _observe_between_loops(self, previous: list[tuple[Variable, SavedVariable]]) -> None:
        site = self._site
        for variable, saved in previous:
            path = saved["paths"][0]
            if variable.digest == of_value(saved["value"]):
                site.between_loops[path] = "kept"
                continue
            is_initial = variable.digest == variable.history.initial
            site.between_loops[path] = "reset" if is_initial else "changed"
            if path in site.assumed:
                self._context.report_difference(
                    "one epoch may have had a different data order",
                    f"reknit restored {self._describe(saved)} to its value at the end of the "
                    "previous epoch, but the script changes it between epochs; derive the order "
                    "from the epoch.",
                )
        site.assumed = ()

    def skip_finished(self, *, rank_is_new: bool) -> None:
        """Leave the pipeline as a loop had left it that finished in the resumed iteration."""
        site = self._site
        for variable, saved in self._pipeline.match(site.at_end):
            if site.behavior(saved) != "reset" and variable.may_restore(
                saved, rank_is_new=rank_is_new
            ):
                variable.restore(saved)
        site.used = {variable.history for variable in self._pipeline.variables}

    def resume(self, order: SavedOrder, *, rank_is_new: bool) -> None:
        """Return the pipeline to the start of the saved epoch. This may use global generators."""
        for ordinal, fields in order["sites"].items():
            site = self.sites[ordinal] = _Site(*fields)
            site.follows_restart = True
            self._context.unclaimed += [
                saved for saved in site.at_end if site.behavior(saved) == "kept"
            ]
        # Starting the workers can advance the variables, so decide first and restore last.
        restorable = [
            (variable, saved)
            for variable, saved in self._pipeline.match(order["variables"])
            if variable.may_restore(saved, rank_is_new=rank_is_new)
        ]
        for path, loader in self.wrapped_loaders.items():
            was_running = loader.persistent_workers and path in order["running_loaders"]
            if was_running and path not in self._find_running_loaders():
                with self._session.agent.signals.protecting_workers(loader):
                    iter(loader)  # Only its first iterator draws a seed before its sampler does.
                self._pipeline.refresh()
        for variable, saved in restorable:
            variable.restore(saved)
        self._record_start()

    def _record_start(self) -> None:
        context = self._context
        site = self._site
        variables = self._pipeline.variables
        is_shared = any(
            variable.history.changes_in_loop and not context.names_of(variable.owner)
            for variable in variables
            if variable.history not in (site.used or ())
        )
        # A declared Accelerator restores the loaders that it has prepared.
        if is_shared and not (is_prepared(self._iterable) and context.items.accelerators()):
            if site.used is None:
                self._session.group.report_once(
                    "two state.loop() calls share a loader's random generator or epoch counter. If "
                    "the job resumes between these loops, earlier shuffles may repeat; "
                    + advise("pass the generator to State(), or use one loader for each loop")
                )
            else:  # The site has switched loaders, as with `loaders[epoch % 2]`.
                self._warn(_ONLY_WHILE_IN_USE)

        for variable, saved in self._pipeline.match(context.unclaimed):
            if variable.history.initial == saved["initial"]:
                context.unclaimed = [other for other in context.unclaimed if other is not saved]
        site.used = {variable.history for variable in variables}
        site.at_end = []
        site.lengths = self._lengths
        self._running_loaders = self._find_running_loaders()
        self._integers = {variable: variable.value for variable in variables if variable.is_integer}

    def _find_running_loaders(self) -> list[str]:
        return [
            path
            for path, loader in self.wrapped_loaders.items()
            if loader.persistent_workers
            and not LOADER_ITERATOR.problem()
            and persistent_iterator(loader) is not None
        ]

    @contextmanager
    def protecting_workers(self) -> Iterator[None]:
        """Make the workers that wrapped loaders start in this context ignore a deferred signal."""
        with ExitStack() as stack:
            for loader in {id(one): one for one in self.wrapped_loaders.values()}.values():
                stack.enter_context(self._session.agent.signals.protecting_workers(loader))
            yield

    def check_lengths(self, order: SavedOrder, step: int, *, may_be_sharded: bool) -> None:
        """Reject or accept a dataset of another length, whose shuffle differs. Collective."""
        problems = []
        for path, now in self._lengths.items():
            before = [saved[path] for saved in order["lengths"] if saved.get(path) is not None]
            if before and now not in (None, *before) and not may_be_sharded:
                problems.append(
                    f"the dataset has {now} samples, but it had {before[0]} when step {step} was "
                    "saved, so the rest of this epoch may repeat some samples and omit others"
                )
        session = self._session
        problem = session.group.first(problems[0] if problems else None, str)
        if problem is None:
            return
        if not session.attached.allow_dataset_change:
            raise StateError(
                f"{problem}; no state was lost",
                hint="to accept that and continue from this step, add --allow-dataset-change to "
                "`reknit run` (with --resume latest if the job has no --job); to keep the "
                "order, restore the previous length, for example by replacing a damaged "
                "sample instead of deleting it",
            )
        session.group.report(f"warning: {problem}")
        session.resume_check.note_change(Condition.DATASET)
        session.resume_check.note_caveat("the dataset has changed", f"Cause: {problem}.")
        self.has_dataset_length_changed = True

    @contextmanager
    def comparing(self, order: SavedOrder, consumed: int) -> Iterator[None]:
        """Compare the items that are skipped in this context with the ``consumed`` ones."""
        # A declared list gets its saved contents only after the skipping.
        if self.has_dataset or not self._context.names_of(self._iterable):
            self.digest.expected = order["marks"]
        yield
        outcome = self.digest.conclude(consumed)
        # Items that change at each load cannot show their order, whereas indices can.
        has_items = not any("indices" in fields for fields in order["marks"].values())
        if outcome == "different" and has_items and self._is_augmented():
            self._context.warn_inexact(
                self._iterable, "its batches change each time, so their order cannot be compared"
            )
        elif outcome == "different":
            advice = "derive the order from the epoch"
            if is_replayed_stream(self._iterable):
                advice = "a stream that depends on the training needs state_dict()"
            self._context.report_difference(
                f"the data order of the {self._name} is not the one that was consumed before the "
                f"restart; {advise(advice)}",
                "This epoch may repeat some samples and omit others. Likely cause: the data or the "
                "batch size has changed, or the order depends on a value that reknit cannot find.",
            )
        elif outcome == "partly equal":
            self._context.warn_inexact(
                self._iterable,
                "the data order is unchanged, but some fields of the batches differ from those "
                "before the restart. If the dataset has its own random generator, for example for "
                "augmentation, " + advise("pass that generator to State()"),
            )
        # Even equal marks cover only a few batches, and the draws may have changed the others.
        elif self.wrapped_loaders and self.digest.has_drawn_since_first_item():
            self._warn(
                "reknit could not verify the whole data order, because the loader draws from a "
                "global or declared random generator during the epoch. If the sampler and the "
                "training step use the same generator, give the sampler a separate one. Random "
                "augmentation does not affect the order"
            )
        elif outcome == "equal" and self.has_dataset:
            self._session.resume_check.note_data_order_checked()

        # An iterable that loads its position skips nothing, so its length is the only check.
        site = self._site
        site.has_loaded_position = has_exact_position(self._iterable)
        if site.is_length_exact or (site.is_length_exact is None and site.has_loaded_position):
            self._on_short_epoch = "report"

    @property
    def is_unordered(self) -> bool:
        """Whether a loader yields the batches of its workers as they arrive."""
        return any(map(is_out_of_order, self._pipeline.loaders.values()))

    def _is_augmented(self) -> bool:
        return None in self._load_samples_twice().values()

    def sample_digests(self) -> dict[str, int]:
        """Return a digest of each field of some samples, unless it changes at each load."""
        # A load may draw from the generators, so only equal generators permit a comparison.
        generators = of_value(msgpack.encode(random_state.capture(None)))
        fields = self._load_samples_twice().items()
        return {f"{generators}{field}": digest for field, digest in fields if digest is not None}

    def _load_samples_twice(self) -> dict[str, int | None]:
        """Return the digests of the map-style datasets by field, or None if the loads differ."""

        def load(dataset: Any) -> dict[str, int]:
            indices = range(0, len(dataset), max(1, len(dataset) // _COMPARED_SAMPLES))
            with random_state.preserved(self._context.device):
                samples = [
                    {field: of_value(value) for field, value in _fields(dataset[index], "", 0)}
                    for index in indices
                ]
            return {field: of_value([one.get(field) for one in samples]) for field in samples[0]}

        digests = {}
        for path, loader in self._pipeline.loaders.items():
            with suppress(Exception):  # A dataset may need other indices, or a worker process.
                if is_indexed(loader):
                    first, second = load(loader.dataset), load(loader.dataset)
                    for field, digest in first.items():
                        digests[path + field] = digest if second.get(field) == digest else None
        return digests

    def watch(self) -> None:
        """Count a change of each integer that differs from the previous call."""
        for variable, before in self._integers.items():
            value = getattr(variable.owner, variable.name, None)
            if type(value) is int and value != before:
                self._integers[variable] = value
                self._num_changes[variable] += 1

    def check_exhausted(self, count: int, total: int | None, epoch: int) -> None:
        """Record that the iterator has ended after ``count`` of its ``total`` items."""
        if total is None or count == total or self.has_dataset_length_changed:
            return
        self._site.is_length_exact = False
        if not self._on_short_epoch or count > total:
            return
        problem = (
            f"the {self._name} yielded only {count} of its {total} batches in epoch {epoch} "
            "(counted from 1)"
        )
        if self._on_short_epoch == "raise" and not self._session.attached.allow_dataset_change:
            raise StateError(
                f"{problem}, although only the previous epoch was resumed",
                hint="its load_state_dict() must affect only the next iterator, even if that is "
                "not read to its end; to accept the shorter epoch, add --allow-dataset-change",
            )
        self._context.report_difference(
            f"{problem} after the restart",
            "Likely cause: its saved position is ahead of training, or omits buffered samples.",
            Severity.LOST_STEPS,
        )

    def end(self, count: int, total: int | None) -> None:
        """Record in the site what the loop has left in the pipeline after ``count`` items."""
        site = self._site
        if count == total and site.is_length_exact is None:
            site.is_length_exact = True
        self.watch()
        for variable in self._pipeline.variables:
            at_start = variable.digest
            if not variable.refresh() or variable.digest == at_start:
                continue
            site.at_end.append(variable.save())
            # An integer that has changed once in several batches belongs to the epoch. Any other
            # may be a position that the script resets, and restoring that would skip an epoch.
            is_kept = not variable.is_integer or self._num_changes[variable] == 1 < count
            site.between_loops.setdefault(variable.paths[0], "kept" if is_kept else "unknown")
            if is_kept and count:
                variable.history.changes_in_loop = True

    def state_dict(self, consumed: int, *, ended: bool) -> SavedOrder:
        """Return the state after ``consumed`` items."""
        if ended:  # A resume does not iterate over it again, so it needs the final values.
            self._pipeline.refresh()
            self._running_loaders = self._find_running_loaders()
        return SavedOrder(
            variables=self._pipeline.save(),
            marks=self.digest.marks(consumed),
            lengths=[self._lengths, self._pipeline.dataset_lengths()],
            running_loaders=self._running_loaders,
            sites={
                ordinal: [site.at_end, site.between_loops, site.lengths, site.is_length_exact]
                for ordinal, site in self.sites.items()
            },
        )


class OrderDigest:
    """Hashes either all indices of a sampler or a few items of another iterator, for one epoch.

    A snapshot after 20 batches saves the running hashes after the batches 1 and 20 of a sampler, or
    the digests of the items 1, 4 and 16 of a stream. A resume sets these marks as ``expected``,
    skips 20 batches through the observed iterator, and calls :meth:`conclude`.
    """

    def __init__(
        self,
        read_generators: Callable[[], object],
        before_item: Callable[[int], None],
        *,
        only_first_item: bool,
        keeps_indices: bool,
    ) -> None:
        self._read_generators = read_generators
        self._before_item = before_item
        self._only_first_item = only_first_item
        self._position = 0
        self._has_ended = False
        self._marks: Marks = {}
        # These have an entry for each recent batch, because the sampler is ahead of training.
        self._hashes: deque[int] = deque(maxlen=_MAX_PREFETCHED)
        self._indices: deque[bytes] = deque(maxlen=_MAX_KEPT_BATCHES if keeps_indices else 0)
        self.expected: Marks = {}
        self._comparable: Marks = {}
        self._after_first_item: object = None

    def _count(self, iterator: Iterator[Any]) -> Iterator[Any]:
        # A `for` loop would call `iter()`, with which some iterators start again.
        self._before_item(self._position)
        while (item := next(iterator, END)) is not END:
            self._position += 1
            yield item
            self._before_item(self._position)
        self._has_ended = True

    def observe_indices(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Yield and record the indices of a sampler."""
        hasher = xxhash.xxh3_64()
        for indices in self._count(iterator):
            encoded = b""
            with suppress(*_ENCODING_ERRORS):
                encoded = msgpack.encode(indices, enc_hook=_to_plain, order="deterministic")
            hasher.update(encoded)
            self._hashes.append(hasher.intdigest())
            self._indices.append(encoded)
            if self._position == 1 or self._position in self.expected:
                self._mark({"indices": hasher.intdigest()})
            yield indices

    def observe_items(self, iterator: Iterator[Any]) -> Iterator[Any]:
        """Yield and record items whose indices are not visible."""
        marked_position = 1
        for item in self._count(iterator):
            if self._position == marked_position:
                self._mark(_field_digests(item))
                if not self._only_first_item:
                    marked_position *= _SAMPLING_FACTOR
            yield item

    def _mark(self, fields: dict[str, int]) -> None:
        self._marks[self._position] = fields
        if not self.expected:
            return
        # The first item precedes all steps of the epoch. If a later one draws from a generator
        # that the steps share, it may differ only because the resume omits those steps.
        if self._position == 1:
            self._after_first_item = self._read_generators()
        if not self.has_drawn_since_first_item():
            self._comparable[self._position] = fields

    def has_drawn_since_first_item(self) -> bool:
        """Return whether skipping has advanced a shared generator after the first item."""
        return self._after_first_item not in (None, self._read_generators())

    def _recent(self, entries: deque[Any], position: int) -> Any:
        prefetched = self._position - position
        return entries[-1 - prefetched] if 0 <= prefetched < len(entries) else None

    def marks(self, consumed: int) -> Marks:
        """Return the digests of the first ``consumed`` items."""
        marks = {
            position: fields for position, fields in self._marks.items() if position <= consumed
        }
        if running_hash := self._recent(self._hashes, consumed):
            marks[consumed] = {"indices": running_hash}
        return marks

    def samples(self, position: int) -> list[int]:
        """Return the dataset indices of a recent item, if they were kept and are integers."""
        with suppress(*_ENCODING_ERRORS):
            indices = msgpack.decode(self._recent(self._indices, position), type=list[int] | int)
            return indices if isinstance(indices, list) else [indices]
        return []

    def conclude(self, consumed: int) -> Literal["equal", "partly equal", "different", "unknown"]:
        """Compare the ``consumed`` items that have just been skipped with the expected ones."""
        expected = self.expected
        self.expected = {}
        if expected and self._has_ended and self._position < consumed:
            return "different"
        equal: set[str] = set()
        different: set[str] = set()
        for position, fields in self._comparable.items():
            before = expected.get(position, {})
            for field in fields.keys() & before:
                (equal if fields[field] == before[field] else different).add(field)
        if not different:
            return "equal" if equal and expected.keys() <= self._comparable.keys() else "unknown"
        # Equal labels confirm the order of augmented images, but a constant mask fits any order.
        for field in equal - different:
            if len(expected) == 1 or len({fields.get(field) for fields in expected.values()}) > 1:
                return "partly equal"
        return "different"


def _field_digests(item: object) -> dict[str, int]:
    """Return the digests of an item's fields by path, such as ``.0`` and ``.1`` for a pair."""
    fields = dict(_fields(item, "", 0))
    # A number among the tensors, such as the index of the batch, does not identify samples.
    arrays = [path for path in fields if isinstance(fields[path], torch.Tensor | np.ndarray)]
    shallowest = sorted(arrays or fields, key=lambda path: path.count("."))[:_MAX_FIELDS]
    return {path: of_value(fields[path]) for path in shallowest}


def _fields(value: object, path: str, depth: int) -> Iterator[tuple[str, object]]:
    if isinstance(value, (torch.Tensor, np.ndarray, np.integer, int, str, bytes)):
        yield path, value
    elif isinstance(value, list | tuple | Mapping) and depth < _MAX_NESTING:
        members = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, member in islice(members, _MAX_FIELDS):
            yield from _fields(member, f"{path}.{key}", depth + 1)


def _to_plain(index: Any) -> Any:
    """Convert an index that msgpack cannot encode. An unsupported one is hashed as ``None``."""
    if isinstance(index, torch.Tensor):
        return index.tolist() if index.is_cpu else None  # Reading it would wait for the device.
    if isinstance(index, np.ndarray | np.generic):
        return index.tolist()
    return repr(index) if isinstance(index, range | slice) else None
