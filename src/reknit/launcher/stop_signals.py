"""Decides how the launcher reacts to a signal.

The first stop signal is forwarded to the agent, and this node leaves gracefully. Only a later
SIGINT kills all processes that were started here. SIGUSR1 and SIGUSR2 are only forwarded, unless
`--signals-to-handle` lists them. SIGHUP is ignored in ring mode and under nohup.
"""

from __future__ import annotations

import enum
import signal
from collections.abc import Collection

from reknit.deploy import process_supervisor
from reknit.events import Mode

from .stop_causes import StopCauses


class SignalAction(enum.Enum):
    """The launcher's reaction to a signal."""

    IGNORE = enum.auto()
    FORWARD = enum.auto()  # Pass the signal to the agent, and keep running.
    STOP = enum.auto()  # Stop gracefully, or by force if this is the second stop signal.


def handled_signals(stop_signals: Collection[int]) -> set[int]:
    """Return the signals for which the launcher must install a handler."""
    handled = {*stop_signals, *process_supervisor.USER_SIGNALS, signal.SIGHUP, signal.SIGQUIT}
    # nohup starts a command with SIGHUP ignored, and a handler would undo that.
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        handled.remove(signal.SIGHUP)
    return handled


def action_for(
    number: int, mode: Mode, stop_signals: Collection[int], causes: StopCauses
) -> SignalAction:
    """Return the reaction to a signal, given the earlier requests to stop in `causes`."""
    if number == signal.SIGHUP and mode == "ring":
        return SignalAction.IGNORE
    if number not in stop_signals:
        return SignalAction.FORWARD
    if causes.signals and number != signal.SIGINT:
        # Schedulers and wrappers repeat SIGTERM, and a closing terminal sends SIGHUP twice. That
        # must not shorten the grace period.
        return SignalAction.IGNORE
    return SignalAction.STOP
