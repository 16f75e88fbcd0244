"""Alert rules for the faults that `reknit.State` finds in restart mode.

See docs/design/rollback.md.
"""

from __future__ import annotations

from collections.abc import Iterable

from reknit.job.run.numerical_faults import describe_report
from reknit.job.status.alerts import AlertType
from reknit.services.monitor.alerting import Finding
from reknit.services.monitor.state import View

from .rule import Rule


def _transient_fault(view: View, _now: float) -> Iterable[Finding]:
    """Report a fault that a rollback has corrected, until the ranks restart again."""
    world = view.status.world
    if world is None:
        return
    for report in view.status.numerical_faults.latest.values():
        if report.outcome == "transient" and world.generation == report.generation:
            subject = report.fault.node or view.job
            yield Finding(AlertType.TRANSIENT_FAULT, subject, describe_report(report))


def _non_finite_state(view: View, _now: float) -> Iterable[Finding]:
    """Report non-finite tensors that no rollback has corrected."""
    report = view.status.numerical_faults.latest.get("non-finite")
    if report is not None and report.outcome in {"recurred", "ignored"}:
        yield Finding(AlertType.NON_FINITE_STATE, view.job, describe_report(report))


def _replicas_differ(view: View, _now: float) -> Iterable[Finding]:
    """Report replicas that remain different. The alert lasts for the run, so it is raised once."""
    report = view.status.numerical_faults.latest.get("replicas-differ")
    world = view.status.world
    if report is None or world is None:
        return
    reason = describe_report(report)
    if report.outcome in {"detected", "transient"}:
        # A rollback handles these outcomes, so they matter only if the job has stopped comparing.
        if world.numerical_checks.compare_replicas:
            return
        reason += "; several rollbacks made no progress, so the replicas are no longer compared"
    if (node := report.fault.node) is None:
        hint = "this is harmless if the script intends it, as in local SGD"
        yield Finding(AlertType.REPLICAS_DIFFER, view.job, reason, hint)
    else:
        hint = (
            "a majority of the replicas agrees; unless the script treats that rank differently, "
            f"test {node}"
        )
        yield Finding(AlertType.REPLICA_OUTLIER, node, reason, hint)


RULES = (
    Rule((AlertType.TRANSIENT_FAULT,), _transient_fault, clears_at_end=True),
    Rule((AlertType.NON_FINITE_STATE,), _non_finite_state),
    Rule((AlertType.REPLICAS_DIFFER, AlertType.REPLICA_OUTLIER), _replicas_differ),
)
