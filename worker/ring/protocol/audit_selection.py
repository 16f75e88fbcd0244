"""Selects the micro-batches (*slots*) that a worker computes for the scheduled audits."""

from __future__ import annotations

import collections
from collections.abc import Callable
from typing import NamedTuple, Protocol

from reknit.events import Range
from reknit.worker.ring.collective import redundant_computation

from .join_audit import AuditSchedule


class DataQueries(NamedTuple):
    """The callbacks through which the ring protocol obtains information about the training data.

    Attributes:
        used_slots: The number of slots of a step that contain samples.
        samples: The sample IDs, for error messages.
        order: The epoch and its custom sampler's digest.
        auditable: Whether other workers' slots of a step are cheap to fetch.
    """

    used_slots: Callable[[int], int]
    samples: Callable[[int, int], tuple[int, ...]] = lambda _step, _slot: ()
    order: Callable[[int], tuple[int, int] | None] = lambda _step: None
    auditable: Callable[[int], bool] = lambda _step: True


class StepView(Protocol):
    """The part of the protocol's state that determines which slots are computed redundantly."""

    worker: str
    step: int
    total: int  # The number of steps in the run.
    owners: tuple[Range, ...]  # The assignment of the current step's slots to workers.

    @property
    def generation(self) -> int:
        """The generation in which the current step is computed."""

    def own_slots(self) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in the current step."""


class AuditSelector:
    """Applies the schedule of audits to the current step.

    Attributes:
        enabled: Whether this worker takes part in the scheduled checks.
    """

    def __init__(
        self, view: StepView, data: DataQueries, schedule: AuditSchedule, *, enabled: bool
    ) -> None:
        self.enabled = enabled
        self._view = view
        self._data = data
        self._schedule = schedule

    def is_check_due(self, start_step: int | None) -> bool:
        """Return whether the current step has a check, if the intervals count from `start_step`."""
        step = self._view.step
        if not self.enabled:
            return False
        return redundant_computation.is_audit_due(step, start_step) and self._data.auditable(step)

    def scheduled_attempts(self) -> dict[int, int]:
        """Return how often this worker must compute each slot that the current step checks.

        If no peer has slots, this worker is both owner and checker, and computes a slot twice.
        """
        view = self._view
        step = view.step
        if step >= view.total or not self.is_check_due(self._schedule.start_step):
            return {}

        checks = redundant_computation.select_checks(
            step, view.owners, self._data.used_slots(step), self._schedule.start_step
        )
        required = collections.Counter[int]()
        for check in checks:
            if check.owner == view.worker:
                required[check.slot] += 1
            if check.checker == view.worker:
                required[check.slot] += 1
        return required
