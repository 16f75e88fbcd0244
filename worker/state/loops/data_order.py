"""Restores the order of a loop's data after a restart, and reports a resume whose order differs.

Consider this script, whose loader shuffles with a private generator::

    loader = DataLoader(dataset, shuffle=True, generator=torch.Generator())
    for epoch in state.loop(range(10)):
        for batch in state.loop(loader):
            ...

* The *pipeline* of the inner loop is ``loader`` with the samplers inside it.
* Its *variables* are the generators, integers and index lists that may determine the order.
* A *reading* is the value of a variable at one moment, such as the start of epoch 3.
* The *history* of a variable has its first value. If the restarted script presents that value
  again, the script has not set the variable, so restoring it is safe.
* The *site* is the place of the inner loop in the script. Each epoch has a new ``DataOrder``, but
  the same site, which keeps the readings from the end of the previous epoch.

A resume within epoch 3 returns the generator to the start of that epoch, skips the consumed
batches, and compares them with a saved digest. After a resume between epochs 3 and 4, the site
restores the generator when epoch 4 starts, and thereby *claims* the saved value.

After a resume that follows the last epoch, the inner loop never starts, so the value remains
unclaimed. If the script then reuses the loader for a second training, its generator has not been
restored. reknit therefore warns about a loader that matches an unclaimed value.

``order_diagnostics.py`` has all reports to the user. See also docs/design/data-order.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypedDict

from reknit._compat import torch_internals
from reknit._compat.torch_features import LOADER_ITERATOR

from . import accelerate_loaders, dataset_changes, pipeline_state, skipping
from .loop_site import DatasetLengths, LoopStart, Site, SiteState
from .order_context import OrderContext
from .order_diagnostics import OrderDiagnostics
from .order_digest import OrderDigest, SavedOrder
from .pipeline import Pipeline
from .pipeline_state import SavedVariable, VariableReading

# Limits the size of a snapshot. Any further inner loop of an iteration gets a temporary site. It
# still resumes within its epoch, but a restart between two of its epochs restores no variables.
_MAX_SITES = 16


class SavedLoop(TypedDict):
    """The saved state of a :class:`DataOrder`."""

    # The values with which the loop started, or its final ones if it has ended.
    variables: list[SavedVariable]
    # The digests of the consumed items.
    order: SavedOrder
    # `[at_start, at_snapshot]`, because datasets may grow. Checkpoints depend on this order.
    lengths: list[DatasetLengths]
    # The paths of wrapped loaders whose persistent workers an earlier loop had started.
    running_loaders: list[str]
    # The sites of the loops inside this one, by ordinal.
    sites: dict[int, SiteState]


class DataOrder:
    """The data order of one loop.

    The training thread uses an instance for one pass over the iterable, in this order:

    1. :meth:`start` or :meth:`resume`, before the iterator is created.
    2. Only if the innermost loop resumes: :meth:`check_lengths`, and then :meth:`comparing` around
       the skipping of the consumed items.
    3. :meth:`state_dict` for each snapshot.
    4. :meth:`check_exhausted`, if the iterator raises ``StopIteration``.
    5. :meth:`end`, when an inner loop is left in any way.

    Only :meth:`check_lengths` communicates with other ranks. An argument ``total`` is the ``len()``
    of the epoch, or ``None`` if the iterable has no length.

    Args:
        context: What all loops share.
        iterable: The argument of ``state.loop()``.
        enclosing: The data order of the enclosing loop, which keeps the state of this pipeline
            between epochs.
        ordinal: The number of loops that have started in the current iteration of the enclosing
            loop.

    Attributes:
        wrapped_loaders: The loaders inside a wrapper such as ``tqdm(loader)``, by attribute path.
            The wrapper creates their iterators, so reknit cannot observe their indices.
        digest: Hashes the order. The caller must pass the loop's items or indices through it.
        has_dataset: Whether the pipeline has a ``DataLoader`` or an ``IterableDataset``.
        has_dataset_length_changed: Whether :meth:`check_lengths` has accepted a changed length.
    """

    def __init__(
        self, context: OrderContext, iterable: Any, enclosing: DataOrder | None, ordinal: int
    ) -> None:
        self._context = context
        self._iterable = iterable
        self._pipeline = Pipeline(iterable)
        self._diagnostics = OrderDiagnostics(context, iterable, self._pipeline)
        self._dataset_lengths = self._pipeline.dataset_lengths()
        self._inner_sites: dict[int, Site] = {}
        if enclosing is not None and ordinal < _MAX_SITES:
            self._site = enclosing.inner_site(ordinal)
        else:
            self._site = Site(context.histories)
        # `_record_start` sets these two. A resume returns the pipeline to that point.
        self._start_readings: list[VariableReading] = []
        self._running_loaders: list[str] = []
        # Whether an epoch that is shorter than `len()` must be reported as a faulty resume.
        # `comparing` sets this for the resumed epoch, and `start` for the first new one.
        self._must_be_complete = False

        self.wrapped_loaders = _find_wrapped_loaders(iterable, self._pipeline)
        self.has_dataset = self._pipeline.has_dataset
        # Without a dataset, later items may depend on the model, so a replay cannot verify them.
        self.digest = OrderDigest(context.generator_states, only_first_item=not self.has_dataset)
        self.has_dataset_length_changed = False

    def inner_site(self, ordinal: int) -> Site:
        """Return the site of a loop inside this one, which is created on first use."""
        return self._inner_sites.setdefault(ordinal, Site(self._context.histories))

    def start(self) -> None:
        """Start from the first item.

        After a restart, restore what the previous epoch had left in the pipeline.
        """
        start = self._site.start_loop(self._pipeline, self._dataset_lengths)
        self._must_be_complete = start.must_check_length
        self._record_start(start)

    def resume(self, saved: SavedLoop, *, rank_is_new: bool) -> None:
        """Return the pipeline to the start of the saved epoch.

        Starting a loader may draw from the global generators, so the caller must restore them
        afterwards.

        Args:
            saved: The result of :meth:`state_dict`.
            rank_is_new: Whether a resize has added this rank, so that ``saved`` is another rank's.
        """
        self._inner_sites = {
            ordinal: Site(self._context.histories, state)
            for ordinal, state in saved["sites"].items()
        }
        for site in self._inner_sites.values():
            self._context.histories.add_unclaimed(site.kept_variables())

        # Starting the workers can advance the variables. `may_restore` runs first to see the values
        # that the script has set, and `restore` runs last to undo that advance.
        pairs = self._context.histories.match(self._pipeline, saved["variables"])
        restorable = [
            (reading, saved_variable)
            for reading, saved_variable in pairs
            if pipeline_state.may_restore(reading, saved_variable, rank_is_new=rank_is_new)
        ]
        self._start_persistent_workers(saved["running_loaders"])
        for reading, saved_variable in restorable:
            pipeline_state.restore(reading, saved_variable)
        self._record_start(self._site.resume_loop(self._pipeline, self._dataset_lengths))

    def check_lengths(self, saved: SavedLoop, step: int, *, may_depend_on_world_size: bool) -> None:
        """Compare the lengths of the datasets with the saved ones. This is collective.

        Args:
            saved: The result of :meth:`state_dict`.
            step: The step of the saved state, for the message.
            may_depend_on_world_size: Whether a resize may explain a different length, as with one
                shard per rank. This rank then compares nothing, but still joins the collective.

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
        if dataset_changes.check_on_all_ranks(change, step, self._context.session):
            self.has_dataset_length_changed = True

    @contextmanager
    def comparing(self, saved: SavedLoop, consumed: int) -> Iterator[None]:
        """Compare the items that are skipped in this context with the ``consumed`` ones.

        If the body raises, the resume has failed, so no result is reported.
        """
        # A list that was passed to `State()` gets its saved contents only after the skipping.
        is_restored_later = not self.has_dataset and self._context.is_declared(self._iterable)
        if not is_restored_later:
            self.digest.expect(saved["order"])
        yield

        outcome = self.digest.conclude(consumed)
        self._diagnostics.report_comparison(
            outcome, self.digest, has_wrapped_loaders=bool(self.wrapped_loaders)
        )
        self._must_be_complete = self._trusts_length()

    def _trusts_length(self) -> bool:
        """Return whether a resumed epoch must yield ``len()`` items, which may be an estimate."""
        if self._site.is_length_exact is not None:  # An earlier complete epoch has tested `len()`.
            return self._site.is_length_exact
        # An iterable that loads its position skips no items whose digests could be compared, so
        # its length is the only available check.
        return skipping.saves_position(self._iterable)

    @contextmanager
    def protecting_workers(self) -> Iterator[None]:
        """Make the workers that wrapped loaders start in this context ignore a deferred SIGTERM.

        The rank trains on after that signal until it has saved, so it still needs their batches.
        """
        distinct = {id(loader): loader for loader in self.wrapped_loaders.values()}
        with ExitStack() as stack:
            for loader in distinct.values():
                stack.enter_context(self._context.session.protecting_workers(loader))
            yield

    def check_exhausted(self, count: int, total: int | None) -> None:
        """Record that the iterator has ended after ``count`` items.

        An epoch that a resume has shortened is reported.
        """
        if total is None or count == total or self.has_dataset_length_changed:
            return
        self._site.record_wrong_length()
        if self._must_be_complete and count < total:
            self._must_be_complete = False
            self._diagnostics.report_short_epoch(count, total)

    def end(self, count: int, total: int | None) -> None:
        """Record what the loop has left in the pipeline after ``count`` items."""
        self._site.end_loop(self._start_readings, count, total)

    def state_dict(self, consumed: int, *, ended: bool) -> SavedLoop:
        """Return the state after ``consumed`` items.

        A resume replays a running loop from its start, so it needs the variables from that point.
        A loop that has ``ended`` is not iterated again, so it saves their current values.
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
            sites={ordinal: site.state_dict() for ordinal, site in self._inner_sites.items()},
        )

    def _start_persistent_workers(self, paths: list[str]) -> None:
        """Start the workers that were already running when the saved epoch started."""
        loaders = [self.wrapped_loaders[path] for path in paths if path in self.wrapped_loaders]
        with self.protecting_workers():
            for loader in loaders:
                if loader.persistent_workers and not _has_running_workers(loader):
                    # Only the first iterator of such a loader draws a seed before its sampler does.
                    iter(loader)

    def _record_start(self, start: LoopStart) -> None:
        """Report the site's findings, and keep the variables that a resume returns to."""
        self._diagnostics.check_start(start)
        self._start_readings = start.readings
        self._context.histories.claim(start.readings)
        self._running_loaders = self._find_running_loaders()

    def _find_running_loaders(self) -> list[str]:
        return [
            path for path, loader in self.wrapped_loaders.items() if _has_running_workers(loader)
        ]


def _find_wrapped_loaders(iterable: Any, pipeline: Pipeline) -> dict[str, Any]:
    # reknit itself opens the loader inside Accelerate's wrapper.
    if accelerate_loaders.is_prepared(iterable):
        return {}
    return {path: loader for path, loader in pipeline.loaders.items() if loader is not iterable}


def _has_running_workers(loader: Any) -> bool:
    """Return whether persistent workers are running, or false if torch does not reveal that."""
    if not loader.persistent_workers or LOADER_ITERATOR.problem():
        return False
    return torch_internals.persistent_iterator(loader) is not None
