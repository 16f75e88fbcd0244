"""What a launcher remembers of its run, so that a new event log can continue the run.

All functions are pure.
"""

from __future__ import annotations

from msgspec.structs import replace

from reknit.events import (
    CheckpointCommitted,
    Event,
    HistoryChanged,
    HistoryChangeRefused,
    HostsListed,
    JobRestartRequested,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    MilestoneReached,
    NumericalFaultReported,
    RunRemembered,
    UsableSizesReported,
    WorldChanged,
)

from . import history, retries
from .numerical_faults import checks_after
from .sizes import limits_after


def remember(  # noqa: PLR0911 - One case per event type.
    summary: RunRemembered, event: Event
) -> RunRemembered:
    """Return the summary after the run's `job.submitted`, or after an event that follows it.

    The summary holds the submission and only the latest membership, checkpoint and request of each
    type. Other events are folded into these, so that a new event log need not replay them:
    numerical checks and size limits into the membership, and rollbacks and skips into the
    submission.
    """
    if (spec := retries.spec_after(summary.spec, event)) is not summary.spec:
        summary = replace(summary, spec=spec)
    match event:
        case JobSubmitted(run=summary.spec.run):
            inherited = None if event.continuation is None else event.continuation.checkpoint
            return replace(summary, spec=event, checkpoint=inherited)
        # In restart mode, only a running membership starts an attempt.
        case WorldChanged(run=summary.spec.run) if (
            event.mode == "ring" or event.status == "running"
        ):
            if event.generation > generation_of(summary):
                return replace(summary, world=event)
        case NumericalFaultReported(run=summary.spec.run) if summary.world is not None:
            if event.generation == summary.world.generation:
                checks = checks_after(summary.world.numerical_checks, event)
                return replace(summary, world=replace(summary.world, numerical_checks=checks))
        case UsableSizesReported() | MilestoneReached() if summary.world is not None:
            # `limits_after` accepts only the events of the generation that the limits name.
            limits = replace(summary.world.size_limits, generation=summary.world.generation)
            limits = limits_after(limits, event, summary.spec.run)
            return replace(summary, world=replace(summary.world, size_limits=limits))
        case CheckpointCommitted():
            return replace(summary, checkpoint=event)
        case JobRestartRequested() | HistoryChanged() | HistoryChangeRefused():
            spec = replace(
                summary.spec,
                history=history.with_event(summary.spec.history, summary.spec.run, event),
            )
            # A rollback abandons the later checkpoints, so its target becomes the latest one.
            target = event.target if isinstance(event, HistoryChanged) else None
            return replace(summary, spec=spec, checkpoint=target or summary.checkpoint)
        case JobScaled() | HostsListed() | JobStopRequested():
            other_types = (
                request for request in summary.requests if type(request) is not type(event)
            )
            return replace(summary, requests=(*other_types, event))
    return summary


def generation_of(summary: RunRemembered) -> int:
    """Return the generation of the remembered membership, or 0 if the run has had none."""
    return 0 if summary.world is None else summary.world.generation
