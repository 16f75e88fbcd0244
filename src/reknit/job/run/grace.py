"""Divides the grace period of a stop among the checkpoints that compete for it.

Up to three checkpoints compete: a periodic one that is in progress, the final one of the ranks, and
that of the *saver*, a process with which the agent saves the latest in-memory snapshot in case the
ranks do not finish their step in time.

*Spare* time is what remains of the grace period after reserving time for one checkpoint, including
the saver's startup if the saver may have to write it. All times are in seconds.
"""

from __future__ import annotations

# A checkpoint may take this much longer than the previous one.
_SAFETY_FACTOR = 1.25
# The time that the saver needs before it starts to write.
_SAVER_STARTUP = 2.0
# The saver's normal delay. It lets the ranks notice the stop, which takes a second plus one step.
_SAVER_DELAY = 5.0
# The normal delay is limited to this fraction of the grace period.
_MAX_SAVER_DELAY_FRACTION = 1 / 6
# The fraction of the spare time that is spent on a checkpoint of unknown duration.
_UNKNOWN_DURATION_FRACTION = 0.1
# The fraction of the spare time that is spent on completing a gradient accumulation.
_ACCUMULATION_FRACTION = 1 / 3


def accumulation_timeout(remaining: float, checkpoint_seconds: float | None) -> float:
    """Return how much of the remaining time the ranks may use to reach an optimizer step."""
    spare = remaining - _SAFETY_FACTOR * (checkpoint_seconds or 0.0) - _SAVER_STARTUP
    return _ACCUMULATION_FRACTION * max(0.0, spare)


def saver_delay(grace: float, checkpoint_seconds: float | None) -> float:
    """Return how long an agent waits for the current step before it saves the latest snapshot.

    If two checkpoints fit, the first starts early, because a scheduler may allow less time than
    ``grace``. If only one fits, it starts as late as is safe, so that it includes the current step
    if possible. For example, with a grace period of 30 s::

        Previous checkpoint   Delay
        Unknown                 5 s   There is no estimate of how long a wait is safe.
         4 s                    5 s   Two checkpoints fit.
        16 s                    8 s   One fits, and needs 22 s with its margin and the startup.
        40 s                    5 s   No checkpoint is expected to fit.
    """
    early = min(_SAVER_DELAY, _MAX_SAVER_DELAY_FRACTION * grace)
    if checkpoint_seconds is None or checkpoint_seconds > grace:
        return early
    needed = _SAFETY_FACTOR * checkpoint_seconds + _SAVER_STARTUP
    if early + 2 * needed <= grace:
        return early
    # Even if time is short, wait for half the normal delay, so that the ranks can save first.
    return max(early / 2, grace - needed)


def pending_checkpoint_timeout(
    remaining: float, checkpoint_seconds: float | None, elapsed: float
) -> float | None:
    """Return how long a final checkpoint waits before it cancels a periodic checkpoint.

    None means that it waits without a limit. The final checkpoint has priority if it can finish.
    For example, if 30 s remain and the periodic checkpoint started 4 s ago::

        Previous checkpoint   Timeout
        Unknown                 2.5 s   The 4 s are only a lower bound, so the wait is short.
         8 s                     20 s   Both fit, and 10 s are reserved for the final checkpoint.
        20 s                      0 s   Only one fits, so the periodic checkpoint is canceled.
        40 s                     None   The final checkpoint cannot finish in time.

    Args:
        remaining: The rest of the grace period.
        checkpoint_seconds: The duration of the previous checkpoint, if there was one.
        elapsed: The time for which the periodic checkpoint has been in progress.
    """
    expected = max(checkpoint_seconds or 0.0, elapsed)
    if expected > remaining:
        return None  # Only the periodic checkpoint can still be completed.
    spare = max(0.0, remaining - _SAFETY_FACTOR * expected)
    if checkpoint_seconds is None:
        return _UNKNOWN_DURATION_FRACTION * spare
    both_fit = expected - elapsed <= spare
    return spare if both_fit else 0.0
