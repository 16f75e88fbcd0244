"""Keeps the world size while a loop cannot transfer its position. See docs/design/resizing.md."""

from __future__ import annotations

import dataclasses
import enum
import socket

from reknit.events import UsableSizes
from reknit.worker.process import agent_channel, usable_sizes

from .agent_inbox import AgentInbox
from .group import Group
from .measurements import Measurements, ResizeWindow
from .schedule import allows_deferred_resize

_SOURCE = "data position"
_REASON = (
    "the position in its data cannot be transferred to another world size until the epoch ends "
    "(pass resizable=True to state.loop() or attach() if the loader's state_dict() is valid at any "
    'size, or resizable="approximate" to accept repeated or missed samples)'
)


class _Phase(enum.Enum):
    UNRESTRICTED = enum.auto()
    RESTRICTED = enum.auto()
    RESIZING = enum.auto()  # The ranks save and stop, so no coordination point follows.


class EpochRestriction:
    """The restriction of a job to its current world size.

    All ranks call its methods with equal arguments.

    For example, each rank reads a separate stream, and a node joins in the middle of an epoch. The
    positions in these streams cannot be divided among more ranks, so the resize is deferred. At the
    start of the next epoch, :meth:`advance` lifts the restriction, notifies the agent, and makes
    the ranks save and stop. The job then restarts with the new node.
    """

    def __init__(self, group: Group, agent: socket.socket, inbox: AgentInbox) -> None:
        self._group = group
        self._agent = agent
        self._inbox = inbox
        self._phase = _Phase.UNRESTRICTED

    @property
    def is_active(self) -> bool:
        """Whether the world size is restricted."""
        return self._phase is _Phase.RESTRICTED

    @property
    def is_resizing(self) -> bool:
        """Whether the ranks are stopping for a resize that was deferred."""
        return self._phase is _Phase.RESIZING

    def require(self, world_size: int) -> None:
        """Restrict the job to one world size.

        If the current size differs, this method does not return.
        """
        sizes = UsableSizes((world_size,), _REASON, temporary=True)
        usable_sizes.report(_SOURCE, sizes, world_size=self._group.size)
        self._phase = _Phase.RESTRICTED

    def advance(self, measured: Measurements) -> Measurements:
        """Update the restriction at a coordination point.

        If a deferred resize is possible there, request a stop. Rank 0 then blocks until its agent
        has sent the stop request.
        """
        if self.is_active and allows_deferred_resize(measured):
            self._lift()
            self._phase = _Phase.RESIZING
            if self._group.rank == 0:
                agent_channel.send(self._agent, agent_channel.ResizeAllowed())
                self._inbox.wait_for_stop()
            return dataclasses.replace(measured, stop_requested=True)

        if measured.resize_window != ResizeWindow.ALWAYS:
            self.require(self._group.size)
            if measured.resize_deferred:
                self._group.report_once(
                    f"the job keeps world size {self._group.size}, because {_REASON}"
                )
        elif self.is_active:
            self._lift()
        return measured

    def _lift(self) -> None:
        usable_sizes.report(_SOURCE, None, world_size=self._group.size)
        self._phase = _Phase.UNRESTRICTED
