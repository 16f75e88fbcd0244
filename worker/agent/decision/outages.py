"""Decides when the broker or the state directory counts as unavailable, and describes that."""

from __future__ import annotations

from msgspec import Struct

# A broker outage is reported after this many seconds. A restart of the broker takes less time.
REPORT_AFTER = 1.0
# The workers' log files leave this much space to the event log and to the script.
MIN_FREE_BYTES = 32 << 20
# A fault lasts at least this long. Deleting the log files frees space immediately, which does not
# prove that the cause is gone.
RECOVERY_SECONDS = 30.0
# A file operation that blocks for this long is reported.
UNRESPONSIVE_SECONDS = 10.0


class OutageReporter:
    """Produces console messages when the broker connection is lost and when it is restored."""

    def __init__(self) -> None:
        self._lost_at: float | None = None
        self._is_reported = False

    def poll(self, connected: bool, now: float) -> str | None:
        """Record whether the broker is connected, and return a console message if one is due."""
        if self._lost_at is None:
            self._lost_at = now
        seconds = now - self._lost_at
        if connected:
            self._lost_at = None
            if self._is_reported:
                self._is_reported = False
                return f"connected to a broker again after {seconds:.0f} s"
        elif seconds >= REPORT_AFTER and not self._is_reported:
            self._is_reported = True
            return (
                "no connection to the broker: training and checkpoints continue unless a node (or, "
                "in restart mode, a rank) is lost or suspended. In that case, this node waits "
                "until the broker is back or a node has taken it over"
            )
        return None


class Fault(Struct, frozen=True):
    """The latest failure to write to the state directory."""

    cause: str
    is_full: bool
    at: float


def is_nearly_full(free: int, total: int) -> bool:
    """Return whether a file system has too few free bytes for copies of the output."""
    return free < min(MIN_FREE_BYTES, total // 10)


def after_successful_probe(fault: Fault | None, now: float) -> Fault | None:
    """Return the fault that still applies after a test file has been written."""
    if fault is None or now - fault.at >= RECOVERY_SECONDS:
        return None
    return fault


def describe_fault(directory: str, fault: Fault | None, blocked_seconds: float) -> str | None:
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
