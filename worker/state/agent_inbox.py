"""Collects the messages that the agent sends to a rank while it trains."""

from __future__ import annotations

import collections
import select
import socket
from collections.abc import Iterator
from contextlib import suppress

from reknit.worker.process import agent_channel

from .checkpoints.rank_checkpoints import Checkpoints

_POLL_MILLISECONDS = 100


class AgentInbox:
    """The requests and notifications that this rank has received.

    Other ranks may receive them at different steps.

    Args:
        agent: The socket to the agent.
        checkpoints: Receives the ID of a new event log.

    Attributes:
        stop: The request to save and stop, if there is one.
        saver: The status of the agent's saver, if it has started one.
        requested_step: The minimum step of the latest checkpoint that a user has requested.
        is_terminating: Whether the agent has announced a stop signal that must not be deferred.
        is_resize_deferred: Whether a resize is waiting for the end of the epoch.
    """

    def __init__(self, agent: socket.socket, checkpoints: Checkpoints) -> None:
        self._agent = agent
        self._checkpoints = checkpoints
        self._server_changes: collections.deque[agent_channel.ServerChanged] = collections.deque()
        self.stop: agent_channel.StopRequested | None = None
        self.saver: agent_channel.SaverStatus | None = None
        self.requested_step = 0
        self.is_terminating = False
        self.is_resize_deferred = False

    def poll(self) -> None:
        """Receive the pending messages without blocking."""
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
            case agent_channel.ServerChanged():
                self._server_changes.append(message)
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
            poller.poll(_POLL_MILLISECONDS)  # A signal handler may receive the message first.
            self.poll()

    def poll_terminating(self) -> bool:
        """Return whether a stop signal must take effect immediately.

        A signal handler calls this method.
        """
        try:
            self.poll()
        except (EOFError, OSError):
            return True
        return self.is_terminating

    def take_server_changes(self) -> Iterator[agent_channel.ServerChanged]:
        """Remove and yield the changes of the reduction servers, oldest first."""
        while self._server_changes:
            yield self._server_changes.popleft()
