"""Continues a run after the broker has lost its event log. See docs/design/runs.md."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from reknit._utils.background_tasks import Tasks
from reknit.bus.bus import Bus
from reknit.deploy.control_plane import Notify
from reknit.events import RunRemembered
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.terms import decide_registration

from .observer import RunObserver
from .stop_causes import StopCauses
from .term_lease import read_own_record


class LogRecovery:
    """Registers this node's run with each event log that replaces a lost one.

    Args:
        job: The name of the job.
        observer: Supplies the state from which the run continues.
        stop_causes: Receives a fatal error if the run has completed without this node.
        background: Runs the registrations.
        current_run: Returns the ID of this node's run, which changes if a competing run wins.
        is_leaving: Returns whether this node is about to exit.
        notify: Prints a message.
    """

    def __init__(
        self,
        job: str,
        observer: RunObserver,
        stop_causes: StopCauses,
        background: Tasks,
        *,
        current_run: Callable[[], str],
        is_leaving: Callable[[], bool],
        notify: Notify,
    ) -> None:
        self._job = job
        self._observer = observer
        self._stop_causes = stop_causes
        self._background = background
        self._current_run = current_run
        self._is_leaving = is_leaving
        self._notify = notify
        # Set when the current event log has opened any run.
        self._log_has_run = asyncio.Event()

    def on_run_opened(self) -> None:
        """Record that the event log has opened a run, which resumes a deferred registration."""
        self._log_has_run.set()

    def on_new_log(self, bus: Bus) -> None:
        """Start the recovery after the broker has replaced a lost event log with an empty one."""
        bus.discard_unsent()
        self._log_has_run.clear()
        self._background.start(
            self._register_run(bus, self._observer.recovery_state, bus.event_log_id)
        )

    async def _register_run(self, bus: Bus, recovery_state: RunRemembered, event_log: str) -> None:
        """Register this node's run with a new event log.

        The membership service continues the run from the `recovery_state` that is registered first,
        so a node with outdated knowledge lets other nodes go first. A node that is leaving does not
        register, so that a resubmitted command can open a new run.
        """
        spec = recovery_state.spec
        decision = decide_registration(await read_own_record(spec, self._job), spec)
        if decision == "defer" and not self._log_has_run.is_set():
            self._notify(
                f"waiting for a node with a more recent state of run {spec.run} to reconnect"
            )
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._log_has_run.wait(), spec.join_timeout or JOIN_TIMEOUT)

        is_obsolete = bus.event_log_id != event_log or self._current_run() != spec.run
        if self._is_leaving() or is_obsolete:
            return
        if decision != "completed":
            bus.post(self._job, recovery_state)
            return

        # The observer switches to a log that continues this run, and then receives the run's end.
        will_observe_end = self._observer.event_log == event_log
        if not will_observe_end:
            self._stop_causes.fail(
                f"the other nodes completed run {spec.run} while this node was disconnected"
            )
