"""Keeps a local broker running, and its storage and certificates up to date."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from reknit._utils import state_files
from reknit._utils.atomic_file import own_directory
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import ReknitError
from reknit.config.home import ControlDirectory, Home

from . import broker_lookup
from .embedded_broker import Broker
from .notify import Notify

# Seconds between checks of the broker.
CHECK_INTERVAL = 1.0
# The bounds of the backoff after a failed restart of the broker, in seconds.
_MIN_RETRY_PAUSE = 0.1
_MAX_RETRY_PAUSE = 5.0


class BrokerWatchdog:
    """Restarts the broker that this process has started, if it exits or fails to write.

    Use it on the main thread, because the kernel kills the broker when the thread that started it
    exits.

    Attributes:
        storage_problem: Why the broker cannot store events, or None if it can.
    """

    def __init__(
        self,
        broker: Broker,
        directory: ControlDirectory,
        notify: Notify,
        on_restart: Callable[[], None],
    ) -> None:
        self.storage_problem: str | None = None
        self._broker = broker
        self._directory = directory
        self._notify = notify
        self._on_restart = on_restart
        self._known_pid = broker.pid
        self._retry_pause = _MIN_RETRY_PAUSE
        # The failure to copy events that was already reported, which is not printed again.
        self._copy_error: str | None = None
        # The check can block, so it runs neither on the event loop nor on `state_files.writer`.
        self._storage_checker = BackgroundWriter("broker-storage")
        self._storage_checked_at = time.monotonic()

    async def poll(self) -> None:
        """Restart the broker if necessary. If that fails, back off before returning."""
        try:
            if time.monotonic() - self._storage_checked_at >= CHECK_INTERVAL:
                self._storage_checked_at = time.monotonic()
                self._maintain_storage()
                await self._restart_after_failed_write()
            self._restart_if_exited()
            if self._broker.pid != self._known_pid:
                self._known_pid = self._broker.pid
                self._on_restart()
            self._retry_pause = _MIN_RETRY_PAUSE
        except (ReknitError, OSError) as error:
            self._notify(f"failed to restart the broker: {error}", warning=True)
            await asyncio.sleep(self._retry_pause)
            self._retry_pause = min(_MAX_RETRY_PAUSE, self._retry_pause * 2)

    async def reload_certificates_forever(self) -> None:
        """Make the broker load renewed certificates, until the task is canceled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            try:
                await asyncio.wrap_future(state_files.writer.call(self._broker.reload))
            except (ReknitError, OSError) as error:
                self._notify(f"failed to reload the broker's certificates: {error}", warning=True)
                await asyncio.sleep(_MAX_RETRY_PAUSE)

    def _restart_if_exited(self) -> None:
        if not self._broker.alive:
            self._notify("the broker exited; restarting it", warning=True)
            broker_lookup.wait_for_store(self._directory.store)
            self._broker.start()

    def _maintain_storage(self) -> None:
        broker = self._broker
        broker.storage.maintain()
        copy_error = broker.storage.copy_error
        if copy_error is not None and self._copy_error is None:
            self._notify(
                f"failed to copy events to {broker.store}: {copy_error}; retrying while the job "
                "runs",
                warning=True,
            )
        self._copy_error = copy_error

    async def _restart_after_failed_write(self) -> None:
        """After a failed write, restart the broker if there is space, or else warn once."""
        broker = self._broker
        # `failure.cause` has the form "DIRECTORY: ERROR".
        failure = await asyncio.wrap_future(self._storage_checker.call(broker.check_storage))
        if failure is None:
            self.storage_problem = None
        elif failure.has_space:
            broker.stop()
            broker.start()
            if failure.has_lost_files:
                action = "restarted the broker from its copy of"
            else:
                action = "restarted the broker, which has space again after a failed write to"
            self._notify(f"{action} {failure.cause}", warning=True)
        elif Home(self._directory.home).is_fallback and not broker.store.exists():
            # A cleanup of TMPDIR has deleted the state directory, and the only event log with it.
            own_directory(self._directory.home)
            self._directory.make()
            broker.stop()
            broker.start()
            self._notify(f"restarted the broker, because {broker.store} was deleted", warning=True)
        elif self.storage_problem is None:
            self.storage_problem = f"the broker cannot store events in {failure.cause}"
            self._notify(
                f"{self.storage_problem}; free some space, or the job cannot recover from a "
                "failure",
                warning=True,
            )
