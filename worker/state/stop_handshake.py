"""Agrees with the agent on when a rank receives its stop signal."""

from __future__ import annotations

import socket
from contextlib import suppress

from reknit.job.run.grace import accumulation_timeout
from reknit.worker.process import agent_channel, rank_exit

from .agent_inbox import AgentInbox
from .deferred_sigterm import DeferredSigterm


class StopHandshake:
    """Delays the stop signal while the script is in ``state.loop()``, until the ranks have saved.

    After :meth:`enter_loop`, the agent sends ``StopRequested`` instead of its signal. The ranks
    save, and :meth:`wait_for_signal` replies with ``ReadyToStop``. The agent then sends the signal,
    followed by ``SignalSent``.

    A scheduler such as Slurm may also send SIGTERM directly to the rank. ``sigterm`` records that
    signal. It is then delivered after the save, replaced by the agent's signal, or passed to the
    agent if the loop ends first.

    Args:
        agent: The socket to the agent.
        inbox: Holds the agent's stop request, once it has arrived.
        grace: The seconds that a stop may take if the agent has not set a deadline.

    Attributes:
        sigterm: Defers a signal that is sent directly to the rank.
        has_stopped: Whether the ranks have saved for a stop. If the script handles the signal and
            continues, nothing more is saved.
    """

    def __init__(self, agent: socket.socket, inbox: AgentInbox, *, grace: float) -> None:
        self._agent = agent
        self._inbox = inbox
        self._grace = grace
        self._announced = agent_channel.Looping(looping=False)
        self.sigterm = DeferredSigterm(inbox.poll_terminating)
        self.has_stopped = False

    def enter_loop(self) -> None:
        """Start to delay stop signals."""
        self.sigterm.start()
        self.announce(looping=True)

    def leave_loop(self) -> None:
        """Stop delaying signals, and pass a deferred one to the agent."""
        was_pending = self.sigterm.stop()
        self.announce(looping=False, sigterm_pending=was_pending)

    def announce(self, *, looping: bool, sigterm_pending: bool = False) -> None:
        """Notify the agent if the way in which this rank handles a stop has changed.

        Args:
            looping: Whether the rank can save, so that the agent should request a stop first.
            sigterm_pending: Whether the rank leaves its loop with an undelivered SIGTERM.
        """
        message = agent_channel.Looping(looping, self.sigterm.replaces_default, sigterm_pending)
        if message != self._announced:
            self._announced = message
            # An agent that has exited needs no notification. This also runs while a loop unwinds,
            # where an error would hide the script's own exception.
            with suppress(OSError):
                agent_channel.send(self._agent, message)

    def accumulation_timeout(self, now: float) -> float:
        """Return the seconds for which a stop may wait for an optimizer step."""
        stop = self._inbox.stop
        if stop is None:
            return accumulation_timeout(self._grace, None)
        return accumulation_timeout(stop.deadline - now, stop.checkpoint_seconds)

    def wait_for_signal(self) -> None:
        """Let the agent send its stop signal, which replaces a deferred one.

        Call this only after the agent has requested a stop and the ranks have saved. It returns
        only if the script handles the signal. It needs no timeout, because the socket raises
        ``EOFError`` or ``OSError`` if the agent exits.
        """
        self.sigterm.stop()
        self.has_stopped = True
        rank_exit.expect_stop_signal()
        agent_channel.send(self._agent, agent_channel.ReadyToStop())
        # The rank saves nothing more, so it can discard all other messages.
        while True:
            message, _ = agent_channel.receive(self._agent)
            if isinstance(message, agent_channel.SignalSent):
                return
