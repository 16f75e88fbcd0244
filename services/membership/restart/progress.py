"""Decides whether an attempt made progress, so that earlier failures no longer count.

See docs/design/restart-mode.md.
"""

from __future__ import annotations

from reknit.services.membership.attempts import Attempt, StepRange

# Seconds after which an attempt has made progress if its steps cannot tell. A deadlock lasts until
# a collective times out, so this must exceed torch's default timeouts (at most 30 minutes).
PROGRESS_SECONDS = 3600.0


def steps_reached(attempt: Attempt) -> StepRange | None:
    """Return the steps at which the ranks exited, or ``None`` if no rank reported a step."""
    exits = [exit_ for exit_ in attempt.exits.values() if exit_.last_step >= 0]
    if not exits:
        return None
    # The host and the accelerator are at different steps, and either of them may have failed.
    completed = min(exit_.last_step for exit_ in exits)
    launched = max(exit_.last_step + exit_.queued_steps for exit_ in exits)
    return StepRange(completed, launched)


def made_progress(attempt: Attempt, previous_failure: StepRange | None, seconds: float) -> bool:
    """Return whether an attempt that has ended made progress.

    Args:
        attempt: The attempt, in which no rank is running.
        previous_failure: The steps reached at the latest earlier failure for which they are known.
        seconds: The time for which the attempt ran.
    """
    ran_long = seconds >= PROGRESS_SECONDS
    reached = steps_reached(attempt)
    if reached is None:
        failed_in_setup = previous_failure is not None and bool(attempt.exits)
        return ran_long and not failed_in_setup
    if previous_failure is None:
        return reached.slowest > 0
    # The other ranks stop before or after the failing rank, depending on timing. The step of a
    # deterministic failure is within the range of every attempt, so ranges that overlap are never
    # progress.
    if reached.slowest > previous_failure.fastest:
        return True
    # A job that has lost its snapshots can need a long time to return to the step of the previous
    # failure.
    return ran_long and reached.fastest < previous_failure.slowest
