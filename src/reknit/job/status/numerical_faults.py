"""Tracks the numerical faults of a run in restart mode, and summarizes them.

A fault is a non-finite value or a difference between replicas. The outcome `detected` ends the
attempt: the ranks restart from an earlier state and *replay* the suspect steps. The replay reports
`transient` or `recurred`. After an `ignored` fault, training continues without a replay.

All functions are pure.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.events import Event, FaultKind, HistoryChanged, NumericalFaultReported
from reknit.job.run.numerical_faults import describe_report


@dataclasses.dataclass(frozen=True, slots=True)
class NumericalFaults:
    """The findings of the numerical checks in one run."""

    latest: Mapping[FaultKind, NumericalFaultReported] = dataclasses.field(default_factory=dict)
    rollbacks: int = 0  # One for each `detected` fault. An operator's rollbacks do not count.
    ended_attempt: int | None = None  # The generation of the latest attempt that a fault has ended.

    def after(self, event: Event, run: str) -> NumericalFaults:
        """Return the findings after an event, or the same object if the event has no effect."""
        if not isinstance(event, NumericalFaultReported | HistoryChanged) or event.run != run:
            return self
        if isinstance(event, NumericalFaultReported):
            return self._after_report(event)
        step = event.request.rollback_to
        latest = {
            kind: report for kind, report in self.latest.items() if _still_applies(report, step)
        }
        return dataclasses.replace(self, latest=latest)

    def _after_report(self, report: NumericalFaultReported) -> NumericalFaults:
        """Return the findings after a report.

        If several ranks end an attempt, only the first report counts.
        """
        if self.ended_attempt is not None and report.generation <= self.ended_attempt:
            return self

        rollbacks = self.rollbacks
        if report.outcome == "detected":
            rollbacks += 1
        ended_attempt = report.generation if report.ends_attempt else self.ended_attempt
        return NumericalFaults({**self.latest, report.fault.kind: report}, rollbacks, ended_attempt)

    def summarize(self) -> list[str]:
        """Return a line for the latest fault of each kind."""
        return [describe_report(report) for report in self.latest.values()]


def _still_applies(report: NumericalFaultReported, rollback_to: int | None) -> bool:
    """Return whether a report remains in the status after an operator's rollback or skip.

    `rollback_to` is None if the operator only skips steps.
    """
    if report.ends_attempt:
        return False  # The operator's request replaces the automatic recovery.
    if report.outcome != "ignored":
        return True  # The result of a completed replay remains valid.
    # An ignored fault stays in the training state, unless the rollback undoes its step.
    return rollback_to is None or report.fault.step <= rollback_to
