"""Collects the messages that the agent sends to a rank while it trains."""

from __future__ import annotations

import select
import socket
from contextlib import suppress

from reknit.worker.process import agent_channel

from .checkpoints.rank_checkpoints import Checkpoints

_POLL_MILLISECONDS = 100


class AgentInbox:
    """The requests and notifications that this rank has received.

    The *agent* is the process that supervises the ranks of a node. Its messages reach the ranks at
    different steps, so the ranks must all-reduce an attribute before it decides on a collective.
    Callers only read the attributes, which change only in :meth:`poll`.

    The class has no lock, because the SIGTERM handler can call :meth:`poll_terminating` between any
    two statements, including those of :meth:`poll`. The socket delivers whole messages, so each is
    handled once. Handling a message must remain a single assignment or append that never blocks.

    Args:
        agent: The socket to the agent. The caller owns it.
        checkpoints: If the job's event log is replaced, polling stores the new ID in this object,
            which needs it to commit checkpoints.

    Attributes:
        stop: The request to save and stop, if there is one. It is never cleared.
        saver: The status of the process with which the agent writes an in-memory snapshot to
            storage, or ``None`` if the agent has not started one.
        requested_step: The minimum step of the latest checkpoint that a user has requested. It
            starts at 0, which requests nothing.
        is_terminating: Whether the agent has announced a stop signal that must not be deferred.
        is_resize_deferred: Whether a resize is waiting for the end of the epoch.
    """

    def __init__(self, agent: socket.socket, checkpoints: Checkpoints) -> None:
        self._agent = agent
        self._checkpoints = checkpoints
        self.stop: agent_channel.StopRequested | None = None
        self.saver: agent_channel.SaverStatus | None = None
        self.requested_step = 0
        self.is_terminating = False
        self.is_resize_deferred = False

    def poll(self) -> None:
        """Receive the pending messages without blocking, and drop those of unhandled types.

        Raises:
            EOFError: If the agent has closed the socket.
        """
        with suppress(BlockingIOError):
            while True:
                message, _ = agent_channel.receive(self._agent, wait=False)
                self._handle(message)

    def _handle(self, message: object) -> None:
        match message:
            case agent_channel.StopRequested():
                self.stop = message
            case agent_channel.SaverChanged():
                self.saver = message.status
            case agent_channel.SaveRequested():
                self.requested_step = message.step
            case agent_channel.Terminating():
                self.is_terminating = True
            case agent_channel.ResizeDeferred():
                self.is_resize_deferred = message.is_deferred
            case agent_channel.EventLogReplaced():
                self._checkpoints.event_log = message.event_log

    @property
    def is_node_leaving(self) -> bool:
        """Whether the agent has requested a stop because this node leaves the job."""
        return self.stop is not None and self.stop.leaving

    def wait_for_stop(self) -> None:
        """Block until the agent has requested a stop, or has announced its stop signal."""
        poller = select.poll()
        poller.register(self._agent, select.POLLIN)
        while self.stop is None and not self.is_terminating:
            # The signal handler may consume the awaited message, so the wait needs a timeout.
            poller.poll(_POLL_MILLISECONDS)
            self.poll()

    def poll_terminating(self) -> bool:
        """Receive the pending messages, and return whether SIGTERM must take effect immediately.

        That also applies if the agent is unreachable, because a graceful stop needs the agent.
        """
        try:
            self.poll()
        except (EOFError, OSError):
            return True
        return self.is_terminating
