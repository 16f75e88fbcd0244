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

    Attributes:
        checkpoint: The result, if the job has one that may be unsaved.
    """

    def __init__(self, agent: socket.socket, *, rank: int, directory: str) -> None:
        self._agent = agent
        self._rank = rank
        self._directory = directory
        # Keeps an outdated message from being sent after a current one.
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
        """Send the current state. ``cause`` is the latest error of the storage, if any."""
        if self._rank != 0:
            return
        with self._lock:
            result = self.checkpoint
            error = None
            if result is not None and not result.is_committed:
                if not cause:
                    cause = "the storage is unresponsive"
                error = (
                    f"the final checkpoint (step {result.step}) was not saved to "
                    f"{self._directory}: {cause}"
                )
            agent_channel.send(self._agent, agent_channel.ResultChanged(error))
