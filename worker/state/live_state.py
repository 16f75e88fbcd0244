"""Reads the live items of a ``State`` for a snapshot, and checks them before they are saved."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from reknit._compat import torch_internals
from reknit.checkpoint.description import LOOP_STATE_KEY

from .checks.guard import NumericalGuard
from .group import Group
from .items.capture import CapturedState, capture
from .items.items import Items
from .items.optimizer_steps import OptimizerSteps
from .items.stale_gradients import describe_stale
from .items.unsaved_parameters import describe_unsaved
from .step_tracker import StepTracker
from .tensors.checksums import checksums
from .training_labels import TrainingLabels
from .trainings import RankState, copy_to_host, label_candidates

Locate = Callable[[], tuple[bytes, Any]]
"""Returns the serialized position of all active ``state.loop()`` calls, and their saved values."""

_COLLECTIVE_AFTER_BREAK = (
    "a state_dict() runs a collective, which is unsafe after `break` or an exception; declare "
    "the module or optimizer itself, or end the loop through its iterable, for example with "
    "itertools.takewhile"
)


class LiveState:
    """Serializes the items of the current training together with the position of its loops.

    :meth:`set_items` starts each training. :meth:`capture_and_validate` serves a regular
    snapshot, and returns references to the live tensors. :meth:`copy` serves a loop that was left
    early, as by ``break``. That state is saved later, when the script may have changed the tensors.

    Args:
        group: The ranks.
        steps: Provides the current step, and detects failed collectives.
        guard: Scans the tensors for faults such as NaN. To *roll back*, it ends this process, and
            the ranks restart from the latest good snapshot.
        labels: The values that identify the training. Each capture removes those that changed.
        optimizer_steps: Identifies *stale* gradients, which an optimizer has already applied.
        is_new_run: Whether no earlier attempt has completed a step. Advice about stale gradients
            is printed only once for each run.

    Attributes:
        items: The items of the current training.
        is_accumulating: Whether any rank had unapplied gradients at the latest coordination point,
            which is a step boundary at which the ranks decide whether to save or stop.
    """

    def __init__(
        self,
        group: Group,
        steps: StepTracker,
        guard: NumericalGuard,
        *,
        labels: TrainingLabels,
        optimizer_steps: OptimizerSteps,
        is_new_run: bool,
    ) -> None:
        self._group = group
        self._steps = steps
        self._guard = guard
        self._labels = labels
        self._optimizer_steps = optimizer_steps
        self._reports_stale_gradients = is_new_run and group.rank == 0
        self.items = Items({})
        self.is_accumulating = False

    def set_items(self, items: Items) -> None:
        """Continue with the items of another training."""
        self.items = items

    def record_accumulation(self, *, on_any_rank: bool) -> None:
        """Record at a coordination point whether gradients are still to be applied."""
        self.is_accumulating = on_any_rank

    def capture_and_validate(self, locate: Locate) -> RankState:
        """Return the state with its checksums. This is collective.

        If the numerical guard finds a fault, such as a NaN weight, the ranks roll back instead.
        """
        captured, position = self._capture(locate)
        computed = checksums(captured.tensors)
        self._guard.scan_tensors({key: computed[index] for key, index in captured.indices.items()})
        self._guard.roll_back_if_faulty(self._steps.launched)
        self._report_stale_gradients(captured)
        return RankState(dataclasses.replace(captured, checksums=computed), position)

    def copy(self, locate: Locate, *, on_all_ranks: bool) -> RankState:
        """Scan the state for faults, and return a copy in host memory unless this rolls back.

        The copy is not validated across ranks, because it can fail on one rank alone. Before it is
        saved, all ranks must call ``NumericalGuard.roll_back_if_faulty``.

        Args:
            locate: Returns the position of the loops.
            on_all_ranks: Whether all ranks are known to make this call, so that it may run
                collectives. If not, a non-finite value on this rank causes a rollback immediately.

        Raises:
            MemoryError: If the node has too little memory for the copy.
        """
        self._steps.check_collectives()  # Reading a tensor would hang after a failed collective.
        self._guard.scan_tensors(cached_checksums={})  # No checksums exist that it could reuse.
        live = self._capture(locate) if on_all_ranks else self._capture_alone(locate)
        state = copy_to_host(live)
        self._steps.check_collectives()  # A failure during the copy may have left wrong values.
        return state

    def _capture_alone(self, locate: Locate) -> RankState:
        """Check and capture the scanned state, while the other ranks may still be training."""
        # The loop may have been left within a step, which has not been counted.
        unfinished_step = self._steps.launched + 1
        self._guard.roll_back_if_locally_faulty(unfinished_step)
        if self._group.size == 1:
            return self._capture(locate)
        # A collective would hang, or would be paired with one of another rank's training step.
        with torch_internals.rejecting_collectives(_COLLECTIVE_AFTER_BREAK):
            return self._capture(locate)

    def report_unsaved_parameters(self, captured: CapturedState) -> None:
        """Warn on rank 0 about trained parameters that are missing from a captured state."""
        if self._group.rank != 0:
            return
        if warning := describe_unsaved(self.items, captured):
            self._group.report(warning)

    def _capture(self, locate: Locate) -> RankState:
        """Update the labels, and serialize the items without copying their tensors."""
        position, loop_values = locate()
        self._labels.discard_changed(label_candidates(self.items))
        captured = capture(self.items, {**self.items.values, LOOP_STATE_KEY: loop_values})
        return RankState(captured, position)

    def _report_stale_gradients(self, captured: CapturedState) -> None:
        if not self._reports_stale_gradients or self.is_accumulating:
            return
        applied = self._optimizer_steps.applied_gradients(self.items)
        if message := describe_stale(applied, captured):
            self._reports_stale_gradients = False
            self._group.report(message)
