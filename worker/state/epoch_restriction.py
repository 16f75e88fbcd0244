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

_SOURCE = "data position"  # The key under which the agent stores this restriction.
_REASON = (
    "the position in its data cannot be transferred to another world size until the epoch ends "
    "(pass resizable=True to state.loop() or attach() if the loader's state_dict() is valid at any "
    'size, or resizable="approximate" to accept repeated or missed samples)'
)


class _Phase(enum.Enum):
    """The state of the restriction, which is equal on all ranks.

    ``UNRESTRICTED`` and ``RESTRICTED`` alternate as loops start and end. ``RESIZING`` follows only
    ``RESTRICTED``, and lasts until the process exits.
    """

    UNRESTRICTED = enum.auto()
    RESTRICTED = enum.auto()
    RESIZING = enum.auto()  # The ranks save and stop, so no coordination point follows.


class EpochRestriction:
    """The restriction of a job to its current world size.

    All ranks call its methods with equal arguments. No method is collective: each rank reports to
    its *agent*, the process that supervises the ranks of its node.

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

        If the current size differs, this blocks until the agent kills the rank. The job then
        restarts at ``world_size``, or waits for enough nodes.
        """
        sizes = UsableSizes((world_size,), _REASON, temporary=True)
        usable_sizes.report(_SOURCE, sizes, world_size=self._group.size)
        self._phase = _Phase.RESTRICTED

    def advance(self, measured: Measurements) -> Measurements:
        """Update the restriction at a step boundary at which the ranks can save.

        Args:
            measured: The all-reduced measurements of that boundary.

        Returns:
            The measurements from which the caller must plan its save. If a deferred resize can
            happen now, they have ``stop_requested`` set. Otherwise, they are unchanged.
        """
        if self.is_active and allows_deferred_resize(measured):
            self._start_resize()
            return dataclasses.replace(measured, stop_requested=True)

        needs_epoch_boundary = measured.resize_window != ResizeWindow.ALWAYS
        if needs_epoch_boundary:
            self.require(self._group.size)
            if measured.resize_deferred:
                self._group.report_once(
                    f"the job keeps world size {self._group.size}, because {_REASON}"
                )
        elif self.is_active:
            self._lift()
        return measured

    def _start_resize(self) -> None:
        """Lift the restriction, and let the job proceed with its deferred resize.

        Rank 0 blocks until its agent requests the stop or announces a stop signal, so that the
        ranks do not save for a stop that has not started. The other ranks wait in their next
        collective.
        """
        self._lift()
        self._phase = _Phase.RESIZING
        if self._group.rank == 0:
            agent_channel.send(self._agent, agent_channel.ResizeAllowed())
            self._inbox.wait_for_stop()

    def _lift(self) -> None:
        usable_sizes.report(_SOURCE, None, world_size=self._group.size)
        self._phase = _Phase.UNRESTRICTED
