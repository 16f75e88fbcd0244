"""Tracks the checkpoint without which a job must not complete."""

from __future__ import annotations

import enum
import socket
import threading

from reknit.worker.process import agent_channel

from .pending import PendingCheckpoint


class ResultOutcome(enum.Enum):
    """How the wait for the checkpoint at the end of a training has ended."""

    COMMITTED = enum.auto()
    # The nodes do not share the directory, so no retry could commit it. The job may still complete.
    UNSHARED_DIRECTORY = enum.auto()
    # It has stalled or failed, and the ranks keep trying in the background.
    RETRYING = enum.auto()


class ResultTracker:
    """Reports to the agent of rank 0 whether the job's result is still unsaved.

    The *result* is the checkpoint at the end of a training, until the script trains again. Only
    :meth:`report` may be called from other threads than the training thread.

    The agent is the process that supervises this node's workers. Each message replaces the previous
    one, and holds either the error with which the job fails if the script exits now, or None.

    Call :meth:`track` before waiting for the checkpoint, :meth:`report` after a timeout, an error
    or a commit, and :meth:`clear` once the job no longer depends on the checkpoint.

    Args:
        agent: The socket to the agent. The caller owns it.
        rank: This rank. All ranks track the result, but only rank 0 sends messages.
        directory: The checkpoint directory, for error messages.

    Attributes:
        checkpoint: The result, if the job has one that may be unsaved.
    """

    def __init__(self, agent: socket.socket, *, rank: int, directory: str) -> None:
        self._agent = agent
        self._rank = rank
        self._directory = directory
        # Held from reading `checkpoint` until the message is sent, so that an outdated message
        # cannot follow a current one. `clear` assigns without it, because it reports afterward.
        self._lock = threading.Lock()
        self.checkpoint: PendingCheckpoint | None = None

    def track(self, checkpoint: PendingCheckpoint) -> None:
        """Make a checkpoint the result, without notifying the agent yet."""
        self.checkpoint = checkpoint

    def clear(self) -> None:
        """Let the job complete, regardless of what happens to the checkpoint."""
        if self.checkpoint is not None:
            self.checkpoint = None
            self.report()

    def report(self, cause: str | None = None) -> None:
        """Send the agent whether the result is unsaved.

        Args:
            cause: The latest error of the storage. Without one, it is described as unresponsive.

        Raises:
            OSError: If the connection to the agent is lost.
        """
        if self._rank != 0:
            return
        with self._lock:
            error = self._describe_unsaved(cause)
            agent_channel.send(self._agent, agent_channel.ResultChanged(error))

    def _describe_unsaved(self, cause: str | None) -> str | None:
        """Return why the job must not complete, or None if it may."""
        result = self.checkpoint  # Read once, because the training thread may clear it.
        if result is None or result.is_committed:
            return None
        if not cause:
            cause = "the storage is unresponsive"
        return (
            f"the final checkpoint (step {result.step}) was not saved to {self._directory}: {cause}"
        )
