"""Decides what follows from a numerical fault in restart mode. All functions are pure.

A rollback is a planned restart from an earlier step. In the *replay* that follows, the ranks check
each repeated step. See docs/design/rollback.md.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec

from reknit.events import JobFinished, NumericalFault, NumericalFaultReported
from reknit.job.run.history import (
    checks_after,
    describe_failure,
    describe_fault,
    without_replica_comparison,
)
from reknit.services.membership.attempts import Attempts, Rollbacks
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import has_elapsed
from reknit.services.membership.state import LogState

from . import health
from .node_sets import RETURN_TIMEOUT, live_nodes

# Limits the rollbacks to the same step. For example, a run returns from a NaN at step 105 to step
# 100. The replay does not reproduce the fault, but a new one occurs at step 108, before a later
# state is saved. Each fault appears transient, so this could repeat forever.
MAX_ROLLBACKS_WITHOUT_PROGRESS = 4


def apply(attempts: Attempts, report: NumericalFaultReported) -> Attempts:
    """Record a numerical fault that the ranks of the latest attempt have reported.

    Every agent publishes the report, so duplicates can arrive, even after the next attempt starts.
    """
    attempt = attempts.latest
    if attempt is None or attempt.generation != report.generation:
        return attempts
    if attempt.fault_report is not None:
        return attempts

    checks = checks_after(attempts.rollbacks.checks, report)
    rollbacks = replace(attempts.rollbacks, checks=checks)
    if report.ends_attempt:
        rollbacks = _count_rollback(rollbacks, report.fault)
        if report.fault.kind == "replicas-differ" and _is_looping(rollbacks):
            # The run continues without comparing the replicas, instead of failing.
            checks = without_replica_comparison(checks)
            rollbacks = Rollbacks(checks=checks, good_step=0, without_progress=0)
        attempt = replace(attempt, fault_report=report)
        # Ranks may exit because of the fault before or after this report. That is not a failure.
        attempt = attempt.explained_by(describe_fault(report.fault))

    suspected = {
        node: attempt.generation for node in attempt.nodes if report.requires_health_check(node)
    }
    return replace(
        attempts, latest=attempt, rollbacks=rollbacks, blamed={**attempts.blamed, **suspected}
    )


def _count_rollback(rollbacks: Rollbacks, fault: NumericalFault) -> Rollbacks:
    """Count the consecutive rollbacks that have not returned to a later step."""
    count = 1 if fault.good_step > rollbacks.good_step else rollbacks.without_progress + 1
    return Rollbacks(checks=rollbacks.checks, good_step=fault.good_step, without_progress=count)


def _is_looping(rollbacks: Rollbacks) -> bool:
    return rollbacks.without_progress > MAX_ROLLBACKS_WITHOUT_PROGRESS


def cancel_replay(attempts: Attempts) -> Attempts:
    """Forget the latest fault, because an operator has changed the steps that led to it."""
    checks = msgspec.structs.replace(attempts.rollbacks.checks, replay=None)
    return replace(attempts, rollbacks=Rollbacks(checks=checks, good_step=0, without_progress=0))


def failure_event(log_state: LogState, local: LocalObservations, now: float) -> JobFinished | None:
    """Return the event that ends the run for a numerical fault, or ``None`` if it may continue.

    The run ends if a NaN or Inf has recurred and no unhealthy or lost node explains it. Regardless
    of the nodes, it also ends when it exceeds `MAX_ROLLBACKS_WITHOUT_PROGRESS`.

    The caller must not publish the event while `awaits_health_checks` is true, because a failed
    check could still explain the fault.
    """
    attempt = log_state.attempts.latest
    if attempt is None or attempt.fault_report is None:
        return None

    report = attempt.fault_report
    missing = attempt.nodes - live_nodes(log_state, local, now)
    has_lost_node = bool(missing) and log_state.stop_request is None
    has_faulty_node = has_lost_node or attempt.has_unhealthy_node
    is_unexplained = report.is_recurring_non_finite and not has_faulty_node
    if not is_unexplained and not _is_looping(log_state.attempts.rollbacks):
        return None

    reason = describe_failure(report.fault)
    return JobFinished(
        run=log_state.run, outcome="failed", reason=reason, numerical_fault=report.fault
    )


def awaits_health_checks(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether a node may still fail the health check that follows a numerical fault."""
    attempts = log_state.attempts
    attempt = attempts.latest
    if attempt is None or attempt.fault_report is None:
        return False
    if log_state.stop_request is not None:
        return False

    nodes = attempt.nodes & live_nodes(log_state, local, now)
    if nodes & health.being_checked(attempts):
        return True  # The agents enforce the timeout of the check.
    # Wait for each node's next `node.ready`, which shows whether the node has a health check.
    may_return = not has_elapsed(local.restart.idle_since, RETURN_TIMEOUT, now)
    return may_return and not nodes.issubset(attempts.ready)
