"""Restores the order of a loop's data after a restart, and reports a resume whose order differs.

The order depends on the *variables* of the loop's pipeline: its generators, counters and index
lists (see ``pipeline.py``). A resume returns them to the start of the saved epoch, and compares the
skipped items with a digest of the consumed ones. See docs/design/data-order.md.

A *site* is the place of an inner loop in the script, which keeps the variables between its epochs
(see the example in ``loop_site.py``). ``Histories`` has the first value of each variable. After a
restart, the saved variables of a site are *unclaimed* until a loop starts with matching ones.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, TypedDict

from reknit._compat import torch_internals
from reknit._compat.torch_features import LOADER_ITERATOR
from reknit.worker.state.declared import framework_checks, random_state
from reknit.worker.state.verification.step_digests import of_value

from . import accelerate_loaders, dataset_changes, pipeline_state, skipping
from .loop_site import DatasetLengths, LoopStart, Site, SiteState
from .order_digest import OrderDigest, Outcome, SavedOrder
from .pipeline import Pipeline, without_type
from .pipeline_state import Histories, SavedVariable, VariableReading

if TYPE_CHECKING:
    from reknit.worker.state.coordinator import Coordinator
    from reknit.worker.state.declared.items import Items

# Further inner loops of one iteration keep no state between their epochs.
_MAX_SITES = 16

_DREW_WHILE_SKIPPING = (
    "loading its consumed batches again drew from a global or declared generator, so their order "
    "was not compared; the order can differ only if it depends on a generator from which the "
    "training steps draw too"
)
_PARTLY_EQUAL = (
    "some fields of its batches had other values when they were loaded again; if the dataset has "
    "its own random generator, declare it in State"
)
_USED_EARLIER = (
    "if an earlier training has used the same object, its generators and counters have returned "
    "to their initial values; create a loader for each training"
)
_SHARED_LOADER = (
    "a loop continues with the generators or counters that another loop has left in its loader; "
    "a resume between these loops may reset them, so that earlier shuffles repeat; to prevent "
    "that, declare the generators in State, or create a loader for each training"
)
_ONLY_WHILE_IN_USE = (
    "it takes turns with other loaders or is also iterated elsewhere, so its generators and "
    "counters are saved only while its loop runs; declare the generators in State, or derive the "
    "order from the epoch"
)


class SavedLoop(TypedDict):
    """The saved state of a :class:`DataOrder`."""

    variables: list[SavedVariable]
    order: SavedOrder
    # The lengths of the datasets at the start of the loop and at the snapshot, as they may grow.
    lengths: list[DatasetLengths]
    # The paths of wrapped loaders whose persistent workers an earlier loop had started.
    running_loaders: list[str]
    sites: dict[int, SiteState]


@dataclasses.dataclass(frozen=True, slots=True)
class OrderContext:
    """What all loops of a ``State`` share."""

    items: Items
    coordinator: Coordinator
    # Called with an iterable and the reason why it may not resume exactly.
    warn: Callable[[object, str], None]
    histories: Histories

    def generator_states(self) -> object:
        """Return a value that changes with each draw from a global or a declared generator."""
        global_state = random_state.capture(self.items.device())
        return global_state, of_value(self.items.generator_states())

    def is_declared(self, value: object) -> bool:
        """Return whether an object is an item of the ``State``."""
        return any(value is item for item in self.items.values.values())


class DataOrder:
    """The data order of one loop.

    Either :meth:`start` or :meth:`resume` must precede the creation of its iterator. A resume of
    the innermost loop then calls :meth:`check_lengths`, and skips the consumed items inside
    :meth:`comparing`. :meth:`check_exhausted` runs if the iterator ends, and :meth:`end` runs when
    an inner loop is left in any way.

    Args:
        context: What all loops share.
        iterable: The argument of ``state.loop()``.
        enclosing: The data order of the enclosing loop, which keeps the state of this pipeline
            between epochs.
        ordinal: The number of loops that have started in the current iteration of the enclosing
            loop.
    """

    def __init__(
        self, context: OrderContext, iterable: Any, enclosing: DataOrder | None, ordinal: int
    ) -> None:
        self._context = context
        self._iterable = iterable
        self._pipeline = Pipeline(iterable)
        self._dataset_lengths = self._pipeline.dataset_lengths()
        # The sites of the loops inside this one, by ordinal. `_site` is that of this loop.
        self._sites: dict[int, Site] = {}
        self._site = Site(context.histories)
        if enclosing is not None and ordinal < _MAX_SITES:
            self._site = enclosing.inner_site(ordinal)
        self._start_readings: list[VariableReading] = []
        self._running_loaders: list[str] = []
        # Whether an epoch that is shorter than `len()` must be reported as a faulty resume.
        self._must_be_complete = False

        source = accelerate_loaders.source(iterable)
        is_prepared = accelerate_loaders.is_prepared(iterable)
        # The loaders whose iterators a wrapper creates, by path.
        self.wrapped_loaders = {
            path: loader
            for path, loader in self._pipeline.loaders.items()
            if loader is not source and not is_prepared
        }
        self.digest = OrderDigest(
            context.generator_states, only_first_item=not self._pipeline.has_dataset
        )
        self.has_dataset = self._pipeline.has_dataset
        # Whether the loop resumes although the length of a dataset has changed.
        self.has_other_dataset = False

    def inner_site(self, ordinal: int) -> Site:
        """Return the site of a loop inside this one, which is created on first use."""
        return self._sites.setdefault(ordinal, Site(self._context.histories))

    def start(self) -> None:
        """Start from the first item.

        After a restart, restore what the previous epoch had left in the pipeline.
        """
        start = self._site.start_loop(self._pipeline, self._dataset_lengths)
        self._must_be_complete = start.must_check_length
        for path in start.wrongly_restored:
            self._report_wrong_restore(path)
        if start.has_lost_values:
            self._context.warn(self._iterable, _ONLY_WHILE_IN_USE)
        for path in start.ambiguous:
            self._warn_about_ambiguous_integer(path)
        if not start.has_predecessor and self._pipeline.has_dataset:
            self._warn_if_unclaimed()
        self._record_start(start)

    def resume(self, saved: SavedLoop, *, rank_is_new: bool) -> None:
        """Return the pipeline to the start of the saved epoch.

        This may draw from the global generators.
        """
        self._sites = {
            ordinal: Site(self._context.histories, state)
            for ordinal, state in saved["sites"].items()
        }
        for site in self._sites.values():
            self._context.histories.add_unclaimed(site.kept_variables())

        pairs = self._context.histories.match(self._pipeline, saved["variables"])
        restorable = [
            pair for pair in pairs if pipeline_state.may_restore(*pair, rank_is_new=rank_is_new)
        ]
        self._start_persistent_workers(saved["running_loaders"])
        for pair in restorable:
            pipeline_state.restore(*pair)
        self._record_start(self._site.resume_loop(self._pipeline, self._dataset_lengths))

    def check_lengths(self, saved: SavedLoop, step: int, *, may_depend_on_world_size: bool) -> None:
        """Compare the lengths of the datasets with the saved ones. This is collective.

        Raises:
            StateError: If a length has changed on any rank, unless the job has
                ``--allow-dataset-change``.
        """
        change = None
        if not may_depend_on_world_size:
            at_start, at_snapshot = saved["lengths"]
            change = dataset_changes.find(
                self._dataset_lengths, at_start=at_start, at_snapshot=at_snapshot
            )
        if dataset_changes.accept_on_all_ranks(change, step, self._context.coordinator):
            self.has_other_dataset = True

    @contextmanager
    def comparing(self, saved: SavedLoop, consumed: int) -> Iterator[None]:
        """Compare the items that are skipped in this context with the ``consumed`` ones."""
        context = self._context
        # A declared list gets its contents only after the loop has skipped ahead.
        if self._pipeline.has_dataset or not context.is_declared(self._iterable):
            self.digest.expect(saved["order"])
        yield

        outcome = self.digest.conclude(consumed)
        if outcome is Outcome.DIFFERENT:
            context.coordinator.report_difference(
                f"the data order of the {self._name} is not the one that was consumed before the "
                "restart, so this epoch may repeat some samples and omit others. Likely cause: "
                "the data or the batch size has changed, or the order depends on a value that "
                "State cannot find; derive the order from the epoch"
            )
        elif outcome is Outcome.PARTLY_EQUAL:
            context.warn(self._iterable, _PARTLY_EQUAL)
        elif self.wrapped_loaders and self.digest.has_drawn_since_first_item():
            context.warn(self._iterable, _DREW_WHILE_SKIPPING)
        elif outcome is Outcome.EQUAL and self._pipeline.has_dataset:
            context.coordinator.note_data_order_checked()

        self._must_be_complete = self._trusts_length()

    def _trusts_length(self) -> bool:
        """Return whether a resumed epoch must yield ``len()`` items, which may be an estimate."""
        if self._site.is_length_exact is not None:
            return self._site.is_length_exact
        # An iterable that loads its position skips no items whose digests could be compared, so
        # its length is the only available check.
        return skipping.saves_position(self._iterable)

    @contextmanager
    def protecting_workers(self) -> Iterator[None]:
        """Make the workers that wrapped loaders start in this context ignore a deferred SIGTERM."""
        distinct = {id(loader): loader for loader in self.wrapped_loaders.values()}
        with ExitStack() as stack:
            for loader in distinct.values():
                stack.enter_context(self._context.coordinator.protecting_workers(loader))
            yield

    def check_exhausted(self, count: int, total: int | None) -> None:
        """Record that the iterator has ended after ``count`` items.

        An epoch that a resume has shortened is reported.
        """
        if total is None or count == total or self.has_other_dataset:
            return
        self._site.record_wrong_length()
        if self._must_be_complete and count < total:
            self._must_be_complete = False
            self._context.coordinator.report_difference(
                f"the {self._name} yielded only {count} of its {total} batches in an epoch after "
                "the restart. Likely cause: its saved position is ahead of training, or omits "
                "buffered samples"
            )

    def end(self, count: int, total: int | None) -> None:
        """Record what the loop has left in the pipeline after ``count`` items."""
        self._site.end_loop(self._start_readings, count, total)

    def state_dict(self, consumed: int, *, ended: bool) -> SavedLoop:
        """Return the state after ``consumed`` items.

        A loop that has ``ended`` is not iterated again by a resume.
        """
        if ended:
            readings = self._context.histories.observe(self._pipeline.variables)
            running_loaders = self._find_running_loaders()
        else:
            readings = self._start_readings
            running_loaders = self._running_loaders
        return SavedLoop(
            variables=pipeline_state.save(readings),
            order=self.digest.state_dict(consumed),
            lengths=[self._dataset_lengths, self._pipeline.dataset_lengths()],
            running_loaders=running_loaders,
            sites={ordinal: site.state_dict() for ordinal, site in self._sites.items()},
        )

    @property
    def _name(self) -> str:
        return type(self._iterable).__name__

    def _start_persistent_workers(self, paths: list[str]) -> None:
        loaders = [self.wrapped_loaders[path] for path in paths if path in self.wrapped_loaders]
        with self.protecting_workers():
            for loader in loaders:
                if loader.persistent_workers and not _has_running_workers(loader):
                    # Only the first iterator of such a loader draws a seed before its sampler does.
                    iter(loader)

    def _warn_if_unclaimed(self) -> None:
        """Warn if this pipeline may be that of a finished loop.

        A restart cannot distinguish such a pipeline from a new one.
        """
        pairs = self._context.histories.match_unclaimed(self._pipeline)
        is_initial = any(current.digest == saved["initial"] for current, saved in pairs)
        # Each call of a Trainer prepares a new loader, and a declared Accelerator restores the
        # loaders of a script.
        if is_initial and not accelerate_loaders.is_prepared(self._iterable):
            self._context.warn(self._iterable, _USED_EARLIER)

    def _warn_about_ambiguous_integer(self, path: str) -> None:
        self._context.warn(
            self._iterable,
            f"{self._name}{without_type(path)} was not restored, because the first epoch was too "
            "short to show whether it counts epochs or batches; if it counts epochs, set it "
            "before each epoch",
        )

    def _report_wrong_restore(self, path: str) -> None:
        self._context.coordinator.report_difference(
            f"State restored {self._name}{without_type(path)} as the previous epoch "
            "had left it, but the script changes that value between epochs, so one epoch "
            "may have had another data order"
        )

    def _record_start(self, start: LoopStart) -> None:
        """Keep the variables that a resume returns to, and warn if another loop shares them."""
        context = self._context
        self._start_readings = start.readings
        context.histories.claim(self._start_readings)
        self._running_loaders = self._find_running_loaders()

        if self._shares_unsaved_variables(start.new_readings):
            if start.is_first:
                context.coordinator.group.report_once(_SHARED_LOADER)
            else:
                context.warn(self._iterable, _ONLY_WHILE_IN_USE)

    def _shares_unsaved_variables(self, readings: list[VariableReading]) -> bool:
        """Return whether a loop at another site has changed a variable that no item saves."""
        context = self._context
        if accelerate_loaders.is_prepared(self._iterable) and framework_checks.declares_accelerator(
            context.items.values
        ):
            return False

        for reading in readings:
            if reading.history.changes_in_loop and not context.is_declared(reading.variable.owner):
                return True
        return False

    def _find_running_loaders(self) -> list[str]:
        return [
            path for path, loader in self.wrapped_loaders.items() if _has_running_workers(loader)
        ]


def _has_running_workers(loader: Any) -> bool:
    if not loader.persistent_workers or LOADER_ITERATOR.problem():
        return False
    return torch_internals.persistent_iterator(loader) is not None
