"""When a checkpoint is asked for. Pure."""

from __future__ import annotations

import dataclasses

from reknit.checkpoint.policy import interval_for_overhead

from .state import View


@dataclasses.dataclass(frozen=True, slots=True)
class Due:
    """A checkpoint that should be asked for now."""

    at_step: int  # not before this many committed steps
    reason: str  # why, in words
    final: bool = False  # The workers are about to stop or leave.


def due(view: View, now: float) -> Due | None:
    """Return what should be asked for, None if nothing.

    Steps: at multiples of the interval, at least half an interval after the one before; asked for half an interval
    ahead, so that the ring can take it at exactly that step; once the step is past, at once. Time: when the interval is
    over and something was committed since. Both count from the newest request, not from the newest success, so that a
    failing disk is tried once an interval. Cost: the interval is as long as makes what the last one took from the
    training the share that was allowed (CheckFreq's rule); the first one is taken soon, to find out.
    """
    spec = view.spec
    if spec is None or not spec.checkpoint_dir or view.over or view.flight is not None:
        return None
    if not view.members or not (view.running or view.stopping):
        return None
    if view.ending:
        reason = "job stops" if view.stopping else "too few workers stay"
        due = not view.going <= view.final
        return Due(view.reached, reason, final=True) if due and view.reached > max(view.saved, 0) else None
    wanted = (
        _by_steps(view, spec.checkpoint_every_steps)
        or _by_time(view, spec.checkpoint_every_seconds, now)
        or _by_time(view, interval_for_overhead(view.cost, spec.checkpoint_overhead), now)
    )
    course = view.course
    if wanted is not None and course is not None and wanted.at_step >= course.steps:
        return None  # after the last step there is no forward pass in which a copy is taken
    return wanted


def _by_steps(view: View, every: int) -> Due | None:
    if every <= 0:
        return None
    target = -(-(2 * view.mark + every) // (2 * every)) * every
    if view.reached < target - max(1, every // 2):
        return None
    return Due(max(target, view.reached), f"every {every} steps")


def _by_time(view: View, seconds: float, now: float) -> Due | None:
    if seconds <= 0 or now - view.marked_at < seconds or view.reached <= max(view.saved, view.mark):
        return None
    return Due(view.reached, f"every {seconds:g} s")
