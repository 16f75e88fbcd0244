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

from . import history
from .numerical_faults import checks_after
from .sizes import limits_after


def remember(memory: RunRemembered, event: Event) -> RunRemembered:
    """Return the memory after the run's `job.submitted`, or after an event that follows it.

    The memory holds the submission and only the latest membership, checkpoint and request of each
    type. Other events are folded into these, so that a new event log need not replay them:
    numerical checks and size limits into the membership, and rollbacks and skips into the
    submission.
    """
    match event:
        case JobSubmitted(run=memory.spec.run):
            inherited = None if event.continuation is None else event.continuation.checkpoint
            return replace(memory, spec=event, checkpoint=inherited)
        case WorldChanged(run=memory.spec.run) if event.mode == "ring" or event.status == "running":
            if event.generation > generation_of(memory):
                return replace(memory, world=event)
        case NumericalFaultReported(run=memory.spec.run) if memory.world is not None:
            if event.generation == memory.world.generation:
                checks = checks_after(memory.world.numerical_checks, event)
                memory = replace(memory, world=replace(memory.world, numerical_checks=checks))
        case UsableSizesReported() | MilestoneReached() if memory.world is not None:
            limits = replace(memory.world.size_limits, generation=memory.world.generation)
            limits = limits_after(limits, event, memory.spec.run)
            memory = replace(memory, world=replace(memory.world, size_limits=limits))
        case CheckpointCommitted():
            return replace(memory, checkpoint=event)
        case JobRestartRequested() | HistoryChanged() | HistoryChangeRefused():
            spec = replace(
                memory.spec, history=history.with_event(memory.spec.history, memory.spec.run, event)
            )
            # A rollback abandons the later checkpoints, so its target becomes the latest one.
            target = event.target if isinstance(event, HistoryChanged) else None
            return replace(memory, spec=spec, checkpoint=target or memory.checkpoint)
        case JobScaled() | HostsListed() | JobStopRequested():
            other_types = (
                request for request in memory.requests if type(request) is not type(event)
            )
            return replace(memory, requests=(*other_types, event))
    return memory


def generation_of(memory: RunRemembered) -> int:
    """Return the generation of the remembered membership, or 0 if the run has had none."""
    return 0 if memory.world is None else memory.world.generation
