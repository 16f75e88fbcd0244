"""Stops one rank process in restart mode, after the rank has saved its state if possible."""

from __future__ import annotations

import enum
import os
import signal
import socket
from contextlib import suppress

from reknit.worker.process import agent_channel

from .worker_process import WorkerProcess

OUTSIDE_LOOP = agent_channel.Looping(looping=False, replaces_sigterm=False)


class StopPhase(enum.Enum):
    """The progress of the agent's request that a rank stop."""

    NOT_REQUESTED = enum.auto()
    DEFERRED = enum.auto()  # The signal waits until the rank has saved or left its loop.
    SIGNALED = enum.auto()


class RankStop:
    """Chooses a rank's stop signal, and defers it while the rank saves its state.

    Only `request` and `send_deferred_signal` send anything. The other methods only record
    state. The usual sequences are:

    - Graceful stop: `request` sends a message. When the rank has saved, the agent calls
      `mark_saved`, `observe_loop(OUTSIDE_LOOP)` and `send_deferred_signal`.
    - Forced stop: `request` sends the signal immediately. If the rank is still in its loop, SIGKILL
      may follow; see `_signal_group`.
    - Kill: after `use_sigkill`, every stop is forced, even with `graceful`, and sends SIGKILL.
    - External SIGTERM: a scheduler signals the rank directly, and `reknit.State` defers the signal.
      If the script leaves its loop with that signal pending, `observe_loop` records it, and
      `send_deferred_signal` sends it again. The phase remains `NOT_REQUESTED`.
    """

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._phase = StopPhase.NOT_REQUESTED
        # The agent's stop signal, or an external SIGTERM that must be sent again.
        self._deferred_signal: int | None = None
        self._loop = OUTSIDE_LOOP  # The rank's latest report on `state.loop()`.
        self._uses_sigkill = False
        self._has_saved = False

    @property
    def phase(self) -> StopPhase:
        """The current phase."""
        return self._phase

    @property
    def is_looping(self) -> bool:
        """Whether the script is in `state.loop()`, where it can save before it stops."""
        return self._loop.looping

    def request(
        self,
        process: WorkerProcess,
        signum: int,
        message: agent_channel.StopRequested,
        *,
        graceful: bool,
    ) -> None:
        """Send the rank `message` if it can save, and otherwise the signal `signum`."""
        self._phase = StopPhase.DEFERRED
        self._deferred_signal = signum
        if graceful and self.is_looping and not self._uses_sigkill:
            with suppress(ConnectionError):
                agent_channel.send(self._channel, message)
        else:
            self.send_deferred_signal(process)

    def observe_loop(self, message: agent_channel.Looping) -> None:
        """Record that the script has entered or left its loop."""
        self._loop = message
        if message.sigterm_pending and self._deferred_signal is None:
            self._deferred_signal = signal.SIGTERM

    def mark_saved(self) -> None:
        """Record that the rank has saved, and waits for the signal and for `SignalSent`."""
        self._has_saved = True

    def use_sigkill(self) -> None:
        """Replace the stop signal with SIGKILL, so that the script's handler cannot save."""
        self._uses_sigkill = True

    def send_deferred_signal(self, process: WorkerProcess) -> None:
        """Send the deferred signal, if any, with the messages that the rank expects around it."""
        signum = self._deferred_signal
        self._deferred_signal = None
        if signum is None:
            return
        if self._phase is StopPhase.DEFERRED:
            self._phase = StopPhase.SIGNALED

        if self._uses_sigkill:
            self._signal_group(process, signal.SIGKILL)
        else:
            # Without this message, `state.loop()` would defer the signal like an external one.
            with suppress(OSError):
                agent_channel.send(self._channel, agent_channel.Terminating())
            self._signal_group(process, signum)

        if self._has_saved:  # The rank is waiting for this confirmation.
            with suppress(ConnectionError):
                agent_channel.send(self._channel, agent_channel.SignalSent())

    def _signal_group(self, process: WorkerProcess, signum: int) -> None:
        """Send a signal to the rank's process group.

        If the script has no SIGTERM handler, it should exit immediately, as under torchrun. Inside
        its loop, however, `reknit.State` installs a handler (`replaces_sigterm`), which cannot run
        while the rank is blocked in a collective. SIGKILL therefore follows SIGTERM in that case.
        """
        try:
            os.killpg(process.handle.pid, signum)
        except ProcessLookupError:  # The process has not created its group yet, or has exited.
            process.signal(signum)
        if signum == signal.SIGTERM and self._loop.replaces_sigterm:
            process.signal(signal.SIGKILL)
