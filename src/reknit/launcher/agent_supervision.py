"""Watches the running agent, and stops it after a signal or a fatal error."""

from __future__ import annotations

import asyncio
import dataclasses
import signal
import time
from collections.abc import Awaitable, Callable
from typing import Any

from reknit._utils.background_tasks import Tasks
from reknit.bus.bus import Bus
from reknit.deploy import process_supervisor

from .agent_command import AGENT
from .run_display import RunDisplay
from .stop_causes import StopCauses

# Seconds between status checks.
_POLL_INTERVAL = 0.25
# Seconds between status checks in restart mode, which has no progress bar to update.
_QUIET_POLL_INTERVAL = 2.0
# Seconds for which the status checks stay frequent, to show the dashboard's URL promptly.
_STARTUP_SECONDS = 10.0
# The agent enforces the grace period itself. The launcher's deadline is only for an agent that
# hangs, so it is much later: this many grace periods, plus a margin in seconds.
_AGENT_EXIT_GRACE_PERIODS = 2
_AGENT_EXIT_MARGIN = 10.0


class BrokerTimeout:
    """The timer for the launcher's `check_broker` callback. With 0 `seconds`, it never expires."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self._connected_at = time.monotonic()

    def reset(self) -> None:
        """Record that the broker is reachable."""
        self._connected_at = time.monotonic()

    def has_expired(self) -> bool:
        """Return whether more than `seconds` have passed since the last `reset`."""
        return self.seconds > 0 and time.monotonic() - self._connected_at > self.seconds


@dataclasses.dataclass(frozen=True, slots=True)
class _Running:
    """The phase in which the launcher has not requested the agent's exit."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Stopping:
    """The phase in which the agent has been signaled, and has until `kill_at` to exit."""

    kill_at: float


@dataclasses.dataclass(kw_only=True)
class AgentSupervision:
    """Updates the display and acts on stop requests until the agent's final exit.

    The first stop signal or fatal error changes the phase from `_Running` to `_Stopping`. A signal
    that follows a fatal error is not forwarded, because the agent is already exiting.

    Attributes:
        grace: The agent's grace period in seconds.
        launched_at: The monotonic time at which the launcher started.
        forward_stop_signal: Signals the agent, and announces that the node is leaving.
        check_broker: Records a fatal error in `stop_causes` if the broker has timed out.
        warn: Prints a warning.
    """

    bus: Bus
    supervisor: process_supervisor.ProcessSupervisor
    display: RunDisplay
    stop_causes: StopCauses
    has_progress_bar: bool
    grace: float
    launched_at: float
    forward_stop_signal: Callable[[], Awaitable[None]]
    check_broker: Callable[[], None]
    warn: Callable[[str], None]
    _phase: _Running | _Stopping = dataclasses.field(init=False, default_factory=_Running)

    async def run(self, background: Tasks) -> None:
        """Return when the agent has exited and will not be restarted."""
        agent_exit = asyncio.create_task(self.supervisor.wait(AGENT))
        stop_requested = background.start(self.stop_causes.requested.wait())
        while not agent_exit.done():
            await self._wait_for_next_check(agent_exit, stop_requested)
            self.display.show()
            await self.display.subscribe_heartbeats(self.bus)
            self._kill_if_overdue()
            # Signals are handled first, because a fatal error would prevent their forwarding.
            await self._stop_after_signal()
            self.check_broker()
            self._stop_after_fatal_error()

    def _kill_if_overdue(self) -> None:
        if isinstance(self._phase, _Stopping) and time.monotonic() > self._phase.kill_at:
            self.warn("the agent did not exit in time; killing all processes on this node")
            self.supervisor.kill()

    async def _stop_after_signal(self) -> None:
        if isinstance(self._phase, _Running) and self.stop_causes.signals:
            self._enter_stopping()
            await self.forward_stop_signal()

    def _stop_after_fatal_error(self) -> None:
        """Send SIGTERM on every check, until the supervisor itself terminates all processes."""
        if self.stop_causes.fatal_error and not self.supervisor.stopping():
            self.supervisor.signal(AGENT, signal.SIGTERM)
            if isinstance(self._phase, _Running):
                self._enter_stopping()

    def _enter_stopping(self) -> None:
        timeout = _AGENT_EXIT_GRACE_PERIODS * self.grace + _AGENT_EXIT_MARGIN
        self._phase = _Stopping(kill_at=time.monotonic() + timeout)

    async def _wait_for_next_check(
        self, agent_exit: asyncio.Future[Any], stop_requested: asyncio.Future[Any]
    ) -> None:
        is_past_startup = time.monotonic() - self.launched_at >= _STARTUP_SECONDS
        is_steady = is_past_startup and self.bus.connected and not stop_requested.done()
        if is_steady and not self.has_progress_bar:
            await asyncio.wait(
                {agent_exit, stop_requested},
                timeout=_QUIET_POLL_INTERVAL,
                return_when=asyncio.FIRST_COMPLETED,
            )
        else:
            # Wake up in phase with the heartbeats.
            timeout = _POLL_INTERVAL - time.monotonic() % _POLL_INTERVAL
            await asyncio.wait({agent_exit}, timeout=timeout)
