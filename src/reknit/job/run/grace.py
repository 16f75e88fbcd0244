"""Divides the grace period of a stop among the checkpoints that compete for it.

All times are in seconds.
"""

from __future__ import annotations

_SAFETY_FACTOR = 1.25  # A checkpoint may take this much longer than the previous one.
_SAVER_STARTUP = 2.0
_SAVER_DELAY = 5.0  # The ranks notice a request to stop within about one second plus one step.
_MAX_SAVER_DELAY = 1 / 6  # The fraction of a short grace period that replaces that delay.
# The fraction of the spare time that is spent on a checkpoint of unknown duration.
_BLIND_WAIT = 0.1
# The fraction of the spare time that is spent on completing a gradient accumulation.
_ACCUMULATION_WAIT = 1 / 3


def accumulation_timeout(remaining: float, checkpoint_seconds: float | None) -> float:
    """Return how much of the remaining time the ranks may use to reach an optimizer step."""
    spare = remaining - _SAFETY_FACTOR * (checkpoint_seconds or 0.0) - _SAVER_STARTUP
    return _ACCUMULATION_WAIT * max(0.0, spare)


def saver_delay(grace: float, checkpoint_seconds: float | None) -> float:
    """Return how long an agent waits for the current step before it saves the latest snapshot.

    If two checkpoints fit, the first starts early, because a scheduler may allow less time than
    ``grace``. If only one fits, it starts as late as is safe, so that it includes the current step
    if possible.
    """
    early = min(_SAVER_DELAY, _MAX_SAVER_DELAY * grace)
    if checkpoint_seconds is None or checkpoint_seconds > grace:
        return early
    needed = _SAFETY_FACTOR * checkpoint_seconds + _SAVER_STARTUP
    if early + 2 * needed <= grace:
        return early
    return max(early / 2, grace - needed)  # The ranks get their chance even if the time is short.


def pending_checkpoint_timeout(
    remaining: float, checkpoint_seconds: float | None, elapsed: float
) -> float | None:
    """Return how long a final checkpoint waits before it cancels a periodic checkpoint.

    None means that it waits without a limit.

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
        return _BLIND_WAIT * spare
    both_fit = expected - elapsed <= spare
    return spare if both_fit else 0.0
