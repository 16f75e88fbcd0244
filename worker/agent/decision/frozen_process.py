"""Detects a process that does not run, because it is stopped or blocked in the kernel.

A process is *stalled* if it has not run between two samples, and is reported as *stuck* once the
stall has lasted for `STUCK_AFTER`. It is *suspended* if the cause is a signal such as SIGSTOP.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

# Seconds that a process must stay stopped, traced or uninterruptible before it is reported as
# stuck.
STUCK_AFTER = 0.5
# The most seconds that one sample adds to `suspended_seconds`, for which a rank can be killed.
# After a longer gap, the agent itself was probably suspended together with the process.
MAX_SAMPLE_GAP = 2.0

_STALLED_STATES = {"T": "stopped", "t": "traced", "D": "uninterruptible"}


@dataclass(frozen=True, slots=True)
class ProcessSample:
    """One sample of a process's scheduling state."""

    letter: str  # The kernel's state letter for the main thread.
    switches: int = 0  # Context switches of the main thread. An increase shows that the thread ran.


@dataclass(frozen=True, slots=True)
class StallState:
    """Tracks how long a process has been stopped or blocked in the kernel.

    Attributes:
        sample: The latest sample; None while the process runs.
        since: When the process was first seen not running; None while it runs.
        reported: Whether the process has been reported as stuck.
        sampled_at: The monotonic time of `sample`.
        suspended_seconds: The time for which the agent has seen the process stopped by a signal.
    """

    sample: ProcessSample | None = None
    since: float | None = None
    reported: bool = False
    sampled_at: float = 0.0
    suspended_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class StallReport:
    """A report that a process became stuck or resumed."""

    state: str  # The kernel's state letter, followed by its meaning.
    seconds: float  # How long the process has not been running.


def update_stall(
    before: StallState, sample: ProcessSample, now: float
) -> tuple[StallState, StallReport | None]:
    """Update the stall state of a process with a new sample of its scheduling state.

    Returns the new stall state, and a report if the process has just become stuck or resumed.
    """
    if _is_stalled(before.sample, sample):
        return _extend_stall(before, sample, now)

    # The process may have run, which ends any stall. This sample can be the first of a new stall.
    fresh = StallState()
    if sample.letter in _STALLED_STATES:
        fresh = StallState(sample, since=now, sampled_at=now)
    if before.reported and before.since is not None:
        return fresh, StallReport("R running", now - before.since)
    return fresh, None


def _extend_stall(
    before: StallState, sample: ProcessSample, now: float
) -> tuple[StallState, StallReport | None]:
    """Add a sample to a stall, and report the stall when it first exceeds `STUCK_AFTER`."""
    since = now if before.since is None else before.since
    suspended = 0.0
    if sample.letter == "T":
        suspended = before.suspended_seconds + min(now - before.sampled_at, MAX_SAMPLE_GAP)
    stall = replace(before, sample=sample, since=since, sampled_at=now, suspended_seconds=suspended)
    if not before.reported and now - since > STUCK_AFTER:
        report = StallReport(f"{sample.letter} {_STALLED_STATES[sample.letter]}", now - since)
        return replace(stall, reported=True), report
    return stall, None


def _is_stalled(before: ProcessSample | None, sample: ProcessSample) -> bool:
    """Return whether two consecutive samples show that the process did not run between them."""
    if before is None or before.letter not in _STALLED_STATES:
        return False
    if sample.letter == "D":  # A healthy process that does much I/O is often in this state.
        return sample.switches == before.switches
    return sample.letter in _STALLED_STATES
