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

    IDLE = enum.auto()
    WRITING = enum.auto()
    TIMED_OUT = enum.auto()


class StallWatch:
    """Times the checkpoint queue of one rank.

    After a wait has timed out, the storage is *stalled*, and training does not wait for the same
    operation again. The stall ends when a checkpoint is concluded or a wait succeeds.
    """

    def __init__(self, group: Group, committer: Committer) -> None:
        self._group = group
        self._committer = committer
        # When the latest checkpoint was started or concluded.
        self._queue_advanced_at = time.monotonic()
        self._has_stalled = False

    def checkpoint_starts(self, *, is_writing: bool) -> None:
        """Restart the timers, except that an earlier write that has stalled keeps its idle time."""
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
        """Compare the progress of the waiting ranks, and record a stall. This is collective."""
        now = time.monotonic()
        idle = now - self._committer.outage.progress_at
        if policy is Wait.THROUGH_OUTAGE:
            idle -= self._committer.outage.upload_allowance()

        # The negation lets the same all-reduce compute the minimum of the idle times.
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
