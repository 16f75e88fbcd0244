"""Combines and describes what is known about the usable world sizes of a run.

Two kinds of limits exclude a size:

* A *report* lists the sizes that one source in the script supports, such as its global batch size.
  It lasts until that source replaces it, or a later attempt reaches its first step without it.
* A *failed* size is one at which the ranks failed before their first step. It expires at
  `retry_at`.
"""

from __future__ import annotations

from msgspec.structs import replace

from reknit._utils.formatting import format_names
from reknit.events import (
    Event,
    FailedSize,
    MilestoneReached,
    SizeLimits,
    UsableSizes,
    UsableSizesReported,
    WorldChanged,
)

_MAX_SIZES_IN_MESSAGE = 16


def describe_unusable(usable: UsableSizes, world_size: int) -> str:
    """Explain why a job cannot run at a world size."""
    sizes = format_names([str(size) for size in usable.sizes], _MAX_SIZES_IN_MESSAGE) or "none"
    return (
        f"the job cannot run at world size {world_size} (usable: {sizes}), because {usable.reason}"
    )


def describe_failed(failed: FailedSize) -> str:
    """Describe the failure at a new world size."""
    return f"the job failed to start training at world size {failed.size}: {failed.error}"


def reason_against(limits: SizeLimits, world_size: int) -> str | None:
    """Return why a job does not use a world size, or None if it may."""
    for report in limits.reports:
        if report.usable is not None and report.excludes(world_size):
            return describe_unusable(report.usable, world_size)
    for failed in limits.failed:
        if failed.size == world_size:
            return describe_failed(failed)
    return None


def is_usable(limits: SizeLimits, world_size: int) -> bool:
    """Return whether all reports allow a world size, and the ranks have not failed at it."""
    is_excluded = any(report.excludes(world_size) for report in limits.reports)
    return not is_excluded and all(failed.size != world_size for failed in limits.failed)


def in_effect(limits: SizeLimits, broker_time: float) -> SizeLimits:
    """Return the limits without the failed sizes, if it is time to try those again."""
    has_expired = limits.retry_at is not None and broker_time >= limits.retry_at
    return without_failures(limits) if has_expired else limits


def without_failures(limits: SizeLimits) -> SizeLimits:
    """Return only the limits that the ranks have reported."""
    return replace(limits, failed=(), retry_at=None)


def without_temporary(limits: SizeLimits) -> SizeLimits:
    """Return the limits that remain once the ranks have lifted their temporary restrictions."""
    lasting = (
        report
        for report in limits.reports
        if report.usable is not None and not report.usable.temporary
    )
    return replace(limits, reports=tuple(lasting))


def limits_after(limits: SizeLimits, event: Event, run: str) -> SizeLimits:
    """Apply an event. Return the same object if the event is irrelevant."""
    if not isinstance(event, WorldChanged | UsableSizesReported | MilestoneReached):
        return limits
    if event.run != run:
        return limits

    match event:
        case WorldChanged(mode="restart", status="running") if event.generation > limits.generation:
            return replace(event.size_limits, generation=event.generation)
        case UsableSizesReported(generation=limits.generation):
            reports = [report for report in limits.reports if report.source != event.source]
            if event.usable is not None:
                reports.append(event)
            return replace(limits, reports=tuple(reports))
        case MilestoneReached(generation=limits.generation, milestone="first_step"):
            # A restriction that this attempt has not repeated is obsolete, for example because the
            # script was edited.
            repeated = (
                report for report in limits.reports if report.generation == limits.generation
            )
            return replace(limits, reports=tuple(repeated))
    return limits
