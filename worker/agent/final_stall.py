"""Remembers where a rank was stalled when it failed or was stopped. See docs/design/hangs.md."""

from __future__ import annotations

import msgspec

from reknit.events import Stall
from reknit.worker.process.agent_channel import Progress

# Both limits are seconds since the stall was last reported. Ranks report at least once per second.
# New collectives within the first few reports may belong to the failure. Later ones show progress.
_CONTINUED_AFTER = 3.0
# After this many missed reports, the wait may have ended unnoticed: a rank that hangs while it
# holds the GIL cannot report.
_WAIT_EXPIRES_AFTER = 15.0


class FinalStall:
    """Keeps the stall that best explains a rank's exit.

    The agent calls `observe` for each report, and `freeze` when the rank raises an exception, is
    stopped or exits. The first `freeze` fixes the result.

    A collective that fails looks complete in the rank's next report, so the absence of a stall in
    a report proves nothing. The stored stall is cleared in only two cases:

    * `observe` sees new collectives more than `_CONTINUED_AFTER` seconds after its last report.
    * `freeze` finds that report older than `_WAIT_EXPIRES_AFTER` seconds. Timeouts never expire.

    A *short stall* is a rough description that a rank sends before its wait counts as a stall. A
    wait is *open-ended* if it may take any time in a healthy job, as a `recv` may.
    """

    def __init__(self) -> None:
        self._stall: Stall | None = None
        self._stall_reported_at = 0.0
        self._collective_count: int | None = None
        self._is_frozen = False

    def observe(self, now: float, progress: Progress) -> None:
        """Record a report of the rank, which was received at a monotonic time.

        A new stall replaces the stored one, with two exceptions that keep the better evidence:

        * A short stall does not replace a wait in a collective, unless that wait is open-ended.
        * Only a timeout replaces a timeout.
        """
        if self._is_frozen:
            return
        has_new_collectives = progress.collective_count not in (None, self._collective_count)
        self._collective_count = progress.collective_count
        if has_new_collectives and now - self._stall_reported_at > _CONTINUED_AFTER:
            self._stall = None

        stall = progress.stall
        if stall is None and self._bounded_collective_wait is None:
            stall = progress.short_stall
        if stall is None:
            return
        if self._has_timed_out and not stall.timed_out:
            return

        # Nearly all ranks of a hung job wait, and their stacks would only enlarge the event log.
        if not stall.collective:
            stall = msgspec.structs.replace(stall, stack=progress.stack)
        self._stall = stall
        self._stall_reported_at = now

    def freeze(self, now: float) -> Stall | None:
        """Return the stall unless it has expired, and ignore the reports during the shutdown."""
        is_expired = not self._has_timed_out and now - self._stall_reported_at > _WAIT_EXPIRES_AFTER
        if is_expired and not self._is_frozen:
            self._stall = None
        self._is_frozen = True
        return self._stall

    def waited_seconds(self, now: float) -> float | None:
        """Return the time since the rank entered the collective in which it stalled.

        The result is None if the rank has not stalled in a collective, or its wait is open-ended.
        """
        wait = self._bounded_collective_wait
        if wait is None:
            return None
        return wait.seconds + max(0.0, now - self._stall_reported_at)

    @property
    def _bounded_collective_wait(self) -> Stall | None:
        """The stored stall, if it is a wait in a collective and is not open-ended."""
        if self._stall is None:
            return None
        if not self._stall.collective or self._stall.open_ended:
            return None
        return self._stall

    @property
    def _has_timed_out(self) -> bool:
        return self._stall is not None and self._stall.timed_out
