"""Decides for all ranks whether they keep waiting for slow checkpoint storage."""

from __future__ import annotations

import enum
import time

from reknit.worker.state import schedule
from reknit.worker.state.group import Group
from reknit.worker.state.schedule import Wait

from .committer import Committer


class WriteStatus(enum.Enum):
    """The result of :meth:`StallWatch.poll`, which is the same on all ranks."""

    IDLE = enum.auto()  # No rank is writing.
    WRITING = enum.auto()  # A rank is writing, and the ranks should keep waiting.
    TIMED_OUT = enum.auto()  # A rank is writing, but the ranks should stop waiting.


class StallWatch:
    """Decides when the ranks stop waiting for checkpoints that are written in the background.

    It uses two timers. The *age* is the time since a checkpoint was last started or concluded,
    which means that all ranks finished writing it. The *idle time* is the time since the storage
    last made progress. It is kept in ``committer.outage``, which the writing threads also reset.

    After a wait has timed out, the storage is *stalled*, and training does not wait for the same
    operation again. The stall ends when a checkpoint is concluded or a wait succeeds.

    The training threads of all ranks must call the same methods in the same order. Only
    :meth:`poll` communicates, but its result depends on the stall, on which the ranks must agree.
    """

    def __init__(self, group: Group, committer: Committer) -> None:
        self._group = group
        self._committer = committer
        # When the latest checkpoint was started or concluded.
        self._queue_advanced_at = time.monotonic()
        self._has_stalled = False

    def checkpoint_starts(self, *, is_writing: bool) -> None:
        """Restart the timers before a checkpoint is queued.

        If this rank ``is_writing`` an earlier checkpoint that has stalled, the idle time continues.
        Each new checkpoint would otherwise postpone the detection of an outage.
        """
        self._queue_advanced_at = time.monotonic()
        if not (self._has_stalled and is_writing):
            self._committer.outage.reset()

    def checkpoint_concluded(self) -> None:
        """Restart the timers, and end a stall."""
        self._queue_advanced_at = time.monotonic()
        self._committer.outage.reset()
        self._has_stalled = False

    def wait_succeeded(self) -> None:
        """End a stall, because all checkpoints have ended."""
        self._has_stalled = False

    def poll(self, policy: Wait, *, is_writing: bool) -> WriteStatus:
        """Compare the progress of the waiting ranks, and record a stall. This is collective.

        Args:
            policy: ``BRIEFLY`` limits the age, and ``UNTIL_STALLED`` limits the idle time.
                ``THROUGH_OUTAGE`` allows a longer idle time, and waits even after a stall.
            is_writing: Whether this rank is still writing or committing a checkpoint.
        """
        now = time.monotonic()
        idle = now - self._committer.outage.progress_at
        if policy is Wait.THROUGH_OUTAGE:
            idle -= self._committer.outage.upload_allowance()

        # Progress on any rank shows that the storage works, so the shortest idle time counts. The
        # negation lets the same all-reduce compute that minimum.
        local = [is_writing, now - self._queue_advanced_at, -idle]
        is_any_writing, age, negated_idle = self._group.maximum(local)
        if not is_any_writing:
            return WriteStatus.IDLE
        if schedule.keeps_waiting(
            policy, age=age, idle=-negated_idle, has_stalled=self._has_stalled
        ):
            return WriteStatus.WRITING
        if policy is not Wait.BRIEFLY:  # A brief wait also times out while the storage progresses.
            self._has_stalled = True
        return WriteStatus.TIMED_OUT
