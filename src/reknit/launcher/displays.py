"""The periodic output of `reknit run`: the progress in each mode, and the dashboard's address."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable

from reknit._utils.output import Color, Screen
from reknit.bus.bus import Bus
from reknit.bus.subscriber import Subscriber
from reknit.deploy.control_plane import ControlPlane
from reknit.events import (
    AnyHeartbeat,
    NodeHeartbeat,
)
from reknit.job.status.model import Status

from .progress import (
    WaitingNotices,
    has_throughput,
    is_in_progress,
    live_line,
    pause_reason,
    progress_bar,
    progress_key,
    restart_mode_line,
)

# Seconds between progress lines in ring mode when there is no progress bar.
_LOG_INTERVAL = 30.0
# Seconds between progress lines in restart mode, where they interrupt the output of the script.
_RESTART_MODE_LOG_INTERVAL = 60.0
# Seconds after which a run that is still starting gets a progress line.
_STARTUP_NOTICE_DELAY = 10.0
# Seconds between checks of whether the dashboard's address has changed.
_DASHBOARD_CHECK_INTERVAL = 5.0


class RingProgressDisplay:
    """Shows a progress bar on a terminal, and prints occasional progress lines elsewhere."""

    def __init__(self, screen: Screen, waiting_notices: WaitingNotices) -> None:
        self._screen = screen
        self._waiting_notices = waiting_notices
        self._has_seen_live_step = False
        self._next_line_at = time.monotonic() + _STARTUP_NOTICE_DELAY
        self._logged_progress: tuple[object, ...] = ()
        self._logged_throughput = False

    def on_steps_committed(self) -> None:
        """Record that the job has trained since this launcher joined it."""
        self._has_seen_live_step = True

    def show(self, status: Status) -> None:
        """Update the progress bar, or print a progress line if one is due."""
        # In restart mode, ranks write directly to the terminal, and may draw their own bars or run
        # a debugger.
        if status.finished is not None or status.mode != "ring":
            self._screen.status("")
            return
        screen = self._screen
        started = self._has_seen_live_step or is_in_progress(status)
        if screen.live:
            screen.status(
                progress_bar(status, screen.width, started=started, unicode=screen.unicode)
            )
        else:
            screen.status("")
            self._log_progress(status, started=started)

    def _log_progress(self, status: Status, *, started: bool) -> None:
        """Print a progress line as soon as training has started, and then at intervals."""
        now = time.monotonic()
        just_started = not self._logged_throughput and has_throughput(status)
        if now < self._next_line_at and not just_started:
            return

        awaiting = pause_reason(status)
        progress = progress_key(status, started=started)
        if awaiting:
            should_print = self._waiting_notices.record_if_due(awaiting, now)
        else:
            should_print = progress != self._logged_progress
        if should_print:
            self._logged_progress = progress
            self._next_line_at = now + _LOG_INTERVAL
            if just_started:
                self._logged_throughput = True
            self._screen.note(live_line(status, started=started))


class RestartProgressDisplay:
    """Prints a progress line at intervals in restart mode, from a heartbeat of this node."""

    def __init__(self, screen: Screen, get_status: Callable[[], Status]) -> None:
        self._screen = screen
        self._get_status = get_status
        self._next_sample_at = time.monotonic() + _RESTART_MODE_LOG_INTERVAL
        self._sampled_line: str | None = None
        self._heartbeat_subscription: Subscriber | None = None

    async def update_subscription(self, bus: Bus, job: str, node: str) -> None:
        """Receive this node's heartbeats only while a progress line is due, to save wakeups."""
        is_due = time.monotonic() >= self._next_sample_at
        if is_due and self._heartbeat_subscription is None and bus.connected:
            self._heartbeat_subscription = await bus.subscribe_heartbeats(
                self._log_sample, job=job, member=node
            )
        elif not is_due and self._heartbeat_subscription is not None:
            await self._heartbeat_subscription.stop()
            self._heartbeat_subscription = None

    def _log_sample(self, _job: str, heartbeat: AnyHeartbeat) -> None:
        """Print a progress line in restart mode if this node's ranks have made progress."""
        now = time.monotonic()
        if now < self._next_sample_at:
            return
        self._next_sample_at = now + _RESTART_MODE_LOG_INTERVAL
        if not isinstance(heartbeat, NodeHeartbeat) or heartbeat.progress is None:
            return
        # Use the heartbeat's progress directly. The status reducer ignores the progress of ranks
        # that are being stopped, so the line would show the step at which they had started.
        status = self._get_status()
        line = restart_mode_line(dataclasses.replace(status, reported=heartbeat.progress))
        if line and line != self._sampled_line:
            self._sampled_line = line
            self._screen.note(line)


class DashboardDisplay:
    """Prints the address of the dashboard, if this launcher runs it."""

    def __init__(self, screen: Screen, plane: ControlPlane) -> None:
        self._screen = screen
        self._plane = plane
        self._dashboard: str | None = None
        self._next_dashboard_check = 0.0

    def show(self) -> None:
        """Print the dashboard's address, and again if a restart of the monitor has changed it."""
        now = time.monotonic()
        if now < self._next_dashboard_check:
            return
        message = self._plane.poll_dashboard_message()
        if message is None:
            return

        self._next_dashboard_check = now + _DASHBOARD_CHECK_INTERVAL
        if message.text != self._dashboard:
            self._dashboard = message.text
            color: Color = "" if message.is_available else "yellow"
            self._screen.note(message.text, color)
