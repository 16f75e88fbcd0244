"""Completes the save before a stop or at the end of a loop, and keeps the agent informed."""

from __future__ import annotations

import math
import socket
import time
from collections.abc import Callable

from reknit.job.run.grace import pending_checkpoint_timeout
from reknit.worker.process import agent_channel
from reknit.worker.process.step_counter import StepCounter

from .agent_inbox import AgentInbox
from .checkpoints.rank_checkpoints import Checkpoints, Wait
from .group import Group
from .measurements import Measurements
from .snapshots.replicated import ReplicatedSnapshots


class FinalSave:
    """The save after which the ranks may exit. All ranks must call the same methods.

    The caller calls :meth:`start`, takes the snapshot, waits for its checkpoint (for example with
    :meth:`wait`), and calls :meth:`end`. The class does not enforce this order, because two methods
    are also valid alone: :meth:`wait` completes the saves in progress, and :meth:`prepare_rollback`
    withdraws any announced save.

    Args:
        group: The ranks.
        agent: The socket to the process that supervises this node's ranks.
        inbox: Provides the deadline of a stop.
        memory: The in-memory snapshots, and their replicas on other nodes.
        checkpoints: Writes snapshots to storage in the background.
        counter: Records the waits as time for saving instead of training.

    Attributes:
        is_training_unfinished: Whether a step has started since the latest final state of a
            training was taken, possibly before a restart. It is None until that is known.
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
        self.is_training_unfinished: bool | None = None

    def record_training(self, *, is_unfinished: bool) -> None:
        """Notify the agent of a change now, because ``os._exit`` would skip an exit handler."""
        if is_unfinished != self.is_training_unfinished:
            self.is_training_unfinished = is_unfinished
            agent_channel.send(self._agent, agent_channel.TrainingChanged(is_unfinished))

    def start(self, measured: Measurements, *, checkpoint_step: int) -> None:
        """Announce the final save to the agent, and cancel a checkpoint that would delay it.

        The announcement keeps the agent from starting a *saver*, a process that would write the
        previous snapshot to storage. If a stop arrives while a periodic checkpoint is being
        written, the grace period may suffice for only one checkpoint. The periodic checkpoint is
        then cancelled, unless it is the only one that can still finish in time.

        This is collective.

        Args:
            measured: The all-reduced measurements of the current step.
            checkpoint_step: The step of the latest checkpoint, for the message that it was
                cancelled.
        """
        agent_channel.send(self._agent, agent_channel.FinalSaveStarted())
        if measured.stop_requested and self._checkpoints.has_pending:
            self._cancel_pending_if_slow(measured, checkpoint_step)

    def _cancel_pending_if_slow(self, measured: Measurements, checkpoint_step: int) -> None:
        """Cancel the periodic checkpoint unless it is written in time. This is collective."""
        # The nodes can have different deadlines, and the earliest one applies to all ranks.
        timeout = self._group.minimum(self._pending_timeout(measured))
        with self._counter.saving():
            if math.isfinite(timeout) and not self._checkpoints.wait_for_writes(timeout):
                self._checkpoints.cancel()
                self._group.report(
                    f"cancelled the checkpoint of step {checkpoint_step} to save a later step"
                )

    def wait(self, success_message: str | None = None) -> bool:
        """Wait for all replicas and checkpoints, and return whether the latest was committed.

        This is collective. After a commit, rank 0 prints ``success_message`` before any rank can
        exit.
        """
        with self._counter.saving():
            self._memory.wait_for_replication()
            is_committed = self._checkpoints.commit_and_wait()
            if is_committed and success_message is not None:
                self._group.report(success_message)
            self._group.exit_barrier()  # No rank may exit before all have the result of the commit.
        return is_committed

    def end(self, *, is_saved: bool) -> None:
        """Report to the agent whether the latest snapshot has a checkpoint.

        Without one, the agent may write that snapshot to storage itself. This is not collective.
        """
        snapshot = self._memory.latest if is_saved else None
        agent_channel.send(self._agent, agent_channel.FinalSaveEnded(snapshot))

    def prepare_rollback(self, discard_suspect_steps: Callable[[], None]) -> None:
        """Secure the latest good state, and discard the digests of the suspect steps after it.

        This replaces the final save if the ranks exit for a rollback. It ends with a barrier, so
        that no rank is killed before all ranks have finished.

        Args:
            discard_suspect_steps: Discards the records of the suspect steps. It is called after
                the wait for the checkpoints.
        """
        self._memory.discard_digests()
        with self._counter.saving():
            self._memory.wait_for_replication()
            self._checkpoints.wait(Wait.UNTIL_STALLED)
            discard_suspect_steps()
        self.end(is_saved=False)
        self._group.exit_barrier()

    def _pending_timeout(self, measured: Measurements) -> float:
        """Return the seconds of the grace period that an earlier checkpoint may still use.

        The result is infinite if this rank has no reason to cancel: either it has received no stop
        request, or the remaining time is too short for a new checkpoint.
        """
        stop = self._inbox.stop
        if stop is None:
            return math.inf
        remaining = stop.deadline - time.monotonic()
        timeout = pending_checkpoint_timeout(
            remaining, stop.checkpoint_seconds, measured.since_checkpoint
        )
        return math.inf if timeout is None else timeout
