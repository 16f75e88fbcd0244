"""Decides what follows from a numerical fault in restart mode. All functions are pure.

A rollback is a planned restart whose ranks check each repeated step. See docs/design/rollback.md.
"""

from __future__ import annotations

import dataclasses

import msgspec

from reknit.events import JobFinished, NumericalFault, NumericalFaultReported
from reknit.job.run.numerical_faults import (
    checks_after,
    describe_failure,
    describe_fault,
    without_replica_comparison,
)
from reknit.services.membership.state import Attempts, LocalObservations, LogState, Rollbacks

from . import health
from .missing_nodes import RETURN_TIMEOUT, live_nodes

MAX_ROLLBACKS_WITHOUT_PROGRESS = 4
"""Ends a loop in which each replay is clean or removes a node, but no later state is ever saved."""


def apply(attempts: Attempts, report: NumericalFaultReported) -> Attempts:
    """Apply a report of the ranks.

    Every agent publishes it, so it may arrive again or after the next start.
    """
    attempt = attempts.latest
    if (
        attempt is None
        or attempt.generation != report.generation
        or attempt.fault_report is not None
    ):
        return attempts
    rollbacks = dataclasses.replace(
        attempts.rollbacks, checks=checks_after(attempts.rollbacks.checks, report)
    )
    if report.ends_attempt:
        rollbacks = _count_rollback(rollbacks, report.fault)
        attempt = dataclasses.replace(attempt, fault_report=report)
        # The fault may also have made ranks fail, in any order. It does not explain the loss of a
        # node.
        if attempt.failure is None and not attempt.lost:
            attempt = dataclasses.replace(attempt, planned=describe_fault(report.fault))
    suspected = {
        node: attempt.generation for node in attempt.nodes if report.requires_health_check(node)
    }
    return dataclasses.replace(
        attempts, latest=attempt, rollbacks=rollbacks, blamed={**attempts.blamed, **suspected}
    )


def _count_rollback(rollbacks: Rollbacks, fault: NumericalFault) -> Rollbacks:
    count = 1 if fault.good_step > rollbacks.good_step else rollbacks.without_progress + 1
    if fault.kind == "replicas-differ" and count > MAX_ROLLBACKS_WITHOUT_PROGRESS:
        return Rollbacks(without_replica_comparison(rollbacks.checks))
    return Rollbacks(rollbacks.checks, fault.good_step, count)


def cancel_replay(attempts: Attempts) -> Attempts:
    """Forget the latest fault, because an operator has changed the steps that led to it."""
    checks = msgspec.structs.replace(attempts.rollbacks.checks, replay=None)
    return dataclasses.replace(attempts, rollbacks=Rollbacks(checks))


def failed_end(log_state: LogState, local: LocalObservations, now: float) -> JobFinished | None:
    """Return the event that ends the run, unless a node that may have caused the fault is unhealthy or lost."""
    attempt = log_state.attempts.latest
    if attempt is None or attempt.fault_report is None:
        return None
    report = attempt.fault_report
    has_lost_node = log_state.stop is None and not attempt.nodes <= live_nodes(
        log_state, local, now
    )
    is_unexplained = (
        report.is_recurring_non_finite and not attempt.has_unhealthy_node and not has_lost_node
    )
    is_looping = log_state.attempts.rollbacks.without_progress > MAX_ROLLBACKS_WITHOUT_PROGRESS
    if not is_unexplained and not is_looping:
        return None
    reason = describe_failure(report.fault)
    return JobFinished(
        run=log_state.run, outcome="failed", reason=reason, numerical_fault=report.fault
    )


def awaits_health_checks(log_state: LogState, local: LocalObservations, now: float) -> bool:
    """Return whether a node of an attempt that ended with a numerical fault may still fail its health check."""
    attempts = log_state.attempts
    attempt = attempts.latest
    if attempt is None or attempt.fault_report is None or log_state.stop is not None:
        return False
    nodes = attempt.nodes & live_nodes(log_state, local, now)
    if nodes & health.being_checked(attempts):
        return True  # The agents enforce the timeout of the check.
    # Only its `node.ready` shows whether a node has a health check.
    may_return = local.idle_since is None or now - local.idle_since < RETURN_TIMEOUT
    return may_return and not nodes.issubset(attempts.ready)
