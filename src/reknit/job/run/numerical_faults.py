"""Describes numerical faults, and derives the checks that follow from them.

A *fault* is a tensor that is non-finite or differs between the replicas. After a fault, the job
rolls back and *replays* the steps up to the fault, with a check after each step. The ranks report
these outcomes:

    detected     The attempt ends, and the next one replays the fault.
    transient    The replay has passed, so training continues.
    recurred     The replay has the fault too. Non-finite values end the attempt again. If the
                 replicas differ, training continues without comparing them.
    ignored      Training continues without a replay.

All functions are pure.
"""

from __future__ import annotations

from msgspec.structs import replace

from reknit._utils.formatting import format_names
from reknit.events import NumericalChecks, NumericalFault, NumericalFaultReported

_MAX_SAMPLES = 64


def describe_fault(fault: NumericalFault) -> str:
    """Return a clause that names the tensor and the step of a fault, and its origin if known."""
    problem = "differed between the replicas"
    if fault.kind == "non-finite":
        problem = "contained NaN or infinity"
    text = f"{fault.tensor} {problem} after step {fault.step}"
    if fault.rank is None:
        return text
    origin = f"rank {fault.rank} on {fault.node}"
    if fault.samples:
        indices = format_names([str(index) for index in fault.samples], _MAX_SAMPLES)
        origin += f", sample indices {indices}"
    return f"{text} (origin: {origin})"


def describe_failure(fault: NumericalFault) -> str:
    """Return why a run fails whose fault has recurred."""
    return (
        f"{describe_fault(fault)}, and a rollback did not help; the data, the model or the "
        "hardware may be the cause"
    )


def describe_report(report: NumericalFaultReported) -> str:
    """Return a fault together with its consequence."""
    fault = describe_fault(report.fault)
    match report.outcome:
        case "detected":
            return f"{fault}; rolling back to step {report.fault.good_step}"
        case "transient":
            return f"{fault}; the fault was transient, and a rollback has corrected it"
        case "ignored":
            return f"{fault}; training continued without a rollback"
        case "recurred":
            if report.is_recurring_non_finite:
                return f"{fault}; the fault recurred after a rollback"
            return (
                f"{fault}; this recurred after a rollback, so the replicas are no longer compared"
            )


def checks_after(checks: NumericalChecks, report: NumericalFaultReported) -> NumericalChecks:
    """Return the checks that the next attempt must run after a report."""
    if report.ends_attempt:
        return replace(checks, replay=report.fault)
    if report.outcome == "transient":
        return replace(checks, replay=None)
    if report.outcome == "recurred":  # The replicas differ again.
        return without_replica_comparison(checks)
    return checks


def without_replica_comparison(checks: NumericalChecks) -> NumericalChecks:
    """Return checks that accept differing replicas, but still replay a non-finite fault."""
    replays_non_finite = checks.replay is not None and checks.replay.kind == "non-finite"
    replay = checks.replay if replays_non_finite else None
    return NumericalChecks(replay=replay, compare_replicas=False)
