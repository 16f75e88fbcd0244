"""Decides whether the state directory has space for the workers' logs, and describes its faults."""

from __future__ import annotations

import dataclasses

# The workers' log files leave this much space to the event log and to the script.
MIN_FREE_BYTES = 32 << 20
# A fault lasts at least this long. Deleting the log files frees space immediately, which does not
# prove that the cause is gone.
RECOVERY_SECONDS = 30.0
# A file operation that blocks for this long is reported.
UNRESPONSIVE_SECONDS = 10.0


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """The latest failure to write to the state directory."""

    cause: str
    is_full: bool
    at: float  # Monotonic time.


def is_nearly_full(free: int, total: int) -> bool:
    """Return whether a file system has too few free bytes for copies of the output."""
    return free < min(MIN_FREE_BYTES, total // 10)


def after_successful_probe(fault: Fault | None, now: float) -> Fault | None:
    """Return the fault that still applies after a test file has been written."""
    if fault is None or now - fault.at >= RECOVERY_SECONDS:
        return None
    return fault


def describe(directory: str, fault: Fault | None, blocked_seconds: float) -> str | None:
    """Return what is wrong with the state directory, or None if it works."""
    if blocked_seconds >= UNRESPONSIVE_SECONDS:
        return (
            f"the state directory is not responding, so the copies of the output in {directory} "
            "may be incomplete"
        )
    if fault is None:
        return None
    if fault.is_full:
        return (
            f"the state directory is full ({fault.cause}), so the copies of the output in "
            f"{directory} are dropped"
        )
    return (
        f"the state directory is failing ({fault.cause}), so the copies of the output in "
        f"{directory} are incomplete"
    )
