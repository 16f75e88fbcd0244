"""Completes the save before a stop or at the end of a loop, and keeps the agent informed."""

from __future__ import annotations

import math
import socket
import time

from reknit.job.run.grace import pending_checkpoint_timeout
from reknit.worker.process import agent_channel
from reknit.worker.process.step_counter import StepCounter

from .agent_inbox import AgentInbox
from .checkpoints.rank_checkpoints import Checkpoints
from .group import Group
from .measurements import Measurements
from .snapshots.replicated import ReplicatedSnapshots


class FinalSave:
    """The save after which the ranks may exit. All ranks must call the same methods.

    :meth:`start` and :meth:`end` enclose the save, during which the caller takes the snapshot and
    waits for it. :meth:`wait` can also be called alone, to complete the saves in progress.

    Attributes:
        is_needed: Whether a step has been completed since the latest final save.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        *,
        inbox: AgentInbox,
        memory: ReplicatedSnapshots,
        checkpoints: Checkpoints,
        counter: StepCounter,
    ) -> None:
        self._group = group
        self._agent = agent
        self._inbox = inbox
        self._memory = memory
        self._checkpoints = checkpoints
        self._counter = counter
        self.is_needed = False

    def mark_needed(self) -> None:
        """Record that a step has been completed since the latest final save."""
        self.is_needed = True

    def start(self, measured: Measurements, *, checkpoint_step: int) -> None:
        """Announce the final save to the agent, and cancel a checkpoint that would delay it.

        The announcement keeps the agent from starting a *saver*, a process that would write the
        previous snapshot to storage. If a stop arrives while a periodic checkpoint is being
        written, the grace period may suffice for only one checkpoint. The periodic checkpoint is
        then cancelled, unless it is the only one that can still finish in time.

        ``checkpoint_step`` is the step of the checkpoint that was started last.
        """
        agent_channel.send(self._agent, agent_channel.FinalSaveStarted())
        self.is_needed = False
        if not (measured.stop_requested and self._checkpoints.has_pending):
            return

        timeout = self._group.minimum(self._pending_timeout(measured))
        with self._counter.saving():
            if math.isfinite(timeout) and not self._checkpoints.wait_until_written(timeout):
                self._checkpoints.cancel()
                self._group.report(
                    f"cancelled the checkpoint of step {checkpoint_step} to save a later step"
                )

    def wait(self, success_message: str | None = None) -> bool:
        """Wait for all replicas and checkpoints, and return whether the latest was committed."""
        with self._counter.saving():
            self._memory.wait_for_replication()
            is_committed = self._checkpoints.commit_and_wait()
            if is_committed and success_message is not None:
                self._group.report(success_message)
            self._group.exit_barrier()  # No rank may exit before all have the result of the commit.
        return is_committed

    def end(self, *, is_saved: bool) -> None:
        """Report to the agent whether the latest snapshot has a checkpoint."""
        snapshot = self._memory.latest if is_saved else None
        agent_channel.send(self._agent, agent_channel.FinalSaveEnded(snapshot))

    def _pending_timeout(self, measured: Measurements) -> float:
        """Return the seconds of the grace period that an earlier checkpoint may still use."""
        stop = self._inbox.stop
        if stop is None:
            return math.inf
        remaining = stop.deadline - time.monotonic()
        timeout = pending_checkpoint_timeout(
            remaining, stop.checkpoint_seconds, measured.since_checkpoint
        )
        return math.inf if timeout is None else timeout
