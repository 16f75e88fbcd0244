"""Decides whether an attempt made progress, so that earlier failures no longer count.

An attempt is one launch of all ranks. If the previous failure occurred at steps 100 to 102:

    The ranks exit at   Progress
    steps 103 to 105    Yes.
    steps 101 to 104    No, because this may be the same failure.
    steps 50 to 52      Only if the attempt ran for `PROGRESS_SECONDS`.
    no step             No, because the script failed in its setup.

Without a previous failure, one completed step on every rank is progress. If the steps are unknown,
because the script does not report them or all nodes were lost, only the duration counts.

See docs/design/restart-mode.md.
"""

from __future__ import annotations

from reknit.services.membership.attempts import Attempt, StepRange

# The duration that counts as progress if the steps are inconclusive. A deadlock lasts until a
# collective times out, so this must exceed torch's default timeouts (at most 30 minutes).
PROGRESS_SECONDS = 3600.0


def steps_reached(attempt: Attempt) -> StepRange | None:
    """Return the steps at which the ranks exited, or ``None`` if no rank reported a step."""
    exits = [exit_ for exit_ in attempt.exits.values() if exit_.last_step >= 0]
    if not exits:
        return None
    # The failure may be in any step that was queued on an accelerator, so the range includes them.
    return StepRange(
        slowest=min(exit_.last_step for exit_ in exits),
        fastest=max(exit_.last_step + exit_.queued_steps for exit_ in exits),
    )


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
        script_reports_steps = previous_failure is not None
        exited_without_step = bool(attempt.exits)  # Lost nodes report no exits.
        failed_in_setup = script_reports_steps and exited_without_step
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
