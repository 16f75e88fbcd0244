"""Starts, finds and supervises the NATS broker and the services.

The process that starts a broker also runs the four services. That process is either `reknit up` or
one of the job's launchers, and all other launchers only connect. If no launcher runs the broker,
each launcher also reports missing services while the monitor cannot.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from reknit._utils.background_tasks import Tasks
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import ControlPlaneUnreachable
from reknit._utils.prctl import with_parent_death_signal
from reknit.bus.bus import Bus
from reknit.config import child_process_env
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, JobDirectory, ProcessId

from .broker_watchdog import CHECK_INTERVAL, BrokerWatchdog
from .dashboard_reader import DashboardMessage, DashboardReader
from .hosted_broker import BrokerAddress, HostedBroker
from .notify import Notify
from .process_supervisor import ProcessSupervisor
from .service_health import (
    SERVICES,
    ServiceMonitor,
    ServiceWatcher,
    wait_for_membership_service,
    warn_if_unmonitored,
)
from .service_starter import ServiceStarter

# Seconds between checks of the broker while the connection to it is down.
_DISCONNECTED_CHECK_INTERVAL = 0.25
# Seconds between the broker's own pings of its clients. Only ring mode needs frequent pings,
# because it uses the disconnect of an unresponsive client as evidence of a failure.
_RING_MODE_BROKER_PING_INTERVAL = 1
_RESTART_MODE_BROKER_PING_INTERVAL = 5

# Seconds for stopping the broker, copying its last events and releasing its lock.
_STOP_TIMEOUT = 30.0
# Seconds to wait for a broker that another process runs.
_JOIN_TIMEOUT = 10.0


class _PeerBroker(NamedTuple):
    """A broker that another launcher of the job runs and supervises, with its services."""

    endpoint: Endpoint


class _ExternalBroker(NamedTuple):
    """A broker that no launcher runs. This process only warns if the monitor is missing."""

    endpoint: Endpoint


class ControlPlane:
    """The broker and the services of a job, supervised for the lifetime of the launcher.

    First select the broker with `use_external_broker`, `use_peer_broker`, `try_start_broker` or
    `start_or_join`. Then call `serve`, run `watch` as a task, and finally call `stop`, whichever
    process runs the broker. Call all methods on the main thread.

    Args:
        directory: The directory with the broker's store, or None for an external broker.
        logs: The directory for the logs and traces of the services.
        supervisor: Starts and restarts the services.
        notify: Prints a message.
        restart_mode_only: Whether no ring uses the broker, which can then ping less often.
    """

    def __init__(
        self,
        directory: ControlDirectory | None,
        logs: ControlDirectory,
        supervisor: ProcessSupervisor,
        notify: Notify,
        *,
        restart_mode_only: bool = False,
    ) -> None:
        self.directory = directory
        self._home = logs.home
        job = directory.name if isinstance(directory, JobDirectory) else None
        self._services = ServiceStarter(supervisor, logs, job)
        self._supervisor = supervisor
        self._notify = notify
        self._broker_ping_interval = (
            _RESTART_MODE_BROKER_PING_INTERVAL
            if restart_mode_only
            else _RING_MODE_BROKER_PING_INTERVAL
        )
        self._dashboard = DashboardReader(logs)
        # None until a broker is selected.
        self._selected: HostedBroker | _PeerBroker | _ExternalBroker | None = None

    @property
    def _hosted(self) -> HostedBroker | None:
        return self._selected if isinstance(self._selected, HostedBroker) else None

    @property
    def hosts_broker(self) -> bool:
        """Whether this process runs the broker."""
        return self._hosted is not None

    @property
    def storage_problem(self) -> str | None:
        """Why the local broker cannot store events, if `watch` has found that it cannot."""
        return self._hosted.storage_problem if self._hosted else None

    @property
    def endpoint(self) -> Endpoint:
        """The broker's URL and credentials. A broker must have been selected or started."""
        assert self._selected is not None
        return self._selected.endpoint

    @property
    def process_ids(self) -> tuple[ProcessId, ...]:
        """The broker's process, or an empty tuple if another process runs the broker."""
        pid = self._hosted.broker.pid if self._hosted else None
        return (ProcessId.of(pid, "broker"),) if pid else ()

    def poll_dashboard_message(self) -> DashboardMessage | None:
        """Return the message about the dashboard, if this process runs the monitor service.

        Each call refreshes the message in the background.
        """
        return self._dashboard.poll(self.endpoint) if self.hosts_broker else None

    def use_external_broker(self, endpoint: Endpoint) -> None:
        """Select an existing NATS broker instead of starting one."""
        self._selected = _ExternalBroker(endpoint)

    def use_peer_broker(self, endpoint: Endpoint) -> None:
        """Select the broker that another launcher of the job runs."""
        self._selected = _PeerBroker(endpoint)

    def try_start_broker(self, holder: str, address: BrokerAddress) -> bool:
        """Start the local NATS broker. Return False if another process already runs it.

        `holder` is the command, such as `run`, that is recorded in the lock on the directory.
        Call this on the main thread, because the kernel kills the broker when the thread that
        started it exits.
        """
        assert self.directory is not None
        hosted = HostedBroker.try_start(self.directory, holder, address, self._broker_ping_interval)
        if hosted is None:
            return False
        self._selected = hosted
        self.directory.save_endpoint(self.endpoint)
        return True

    async def start_or_join(self, *, host: str, port: int) -> None:
        """Start the local broker, or use it if another process on this machine runs it."""
        assert self.directory is not None
        deadline = time.monotonic() + _JOIN_TIMEOUT
        while not self.try_start_broker("run", BrokerAddress(host, port)):
            endpoint = self.directory.endpoint()
            if endpoint is not None:
                with contextlib.suppress(ControlPlaneUnreachable):
                    bus = await Bus.connect(endpoint, source="launcher-look", timeout=1.0)
                    await bus.close()
                    self.use_peer_broker(endpoint)
                    return
            if time.monotonic() > deadline:
                raise ControlPlaneUnreachable(
                    f"the broker of {self.directory.path} (run by {self.directory.holder()}) is "
                    "not responding",
                    hint="try again, or stop that process",
                )
            await asyncio.sleep(0.05)

    async def serve(self, names: tuple[str, ...] = SERVICES) -> None:
        """Start the services that are not running yet, if this process runs the broker."""
        for name in names:
            if self.hosts_broker and not self._supervisor.was_started(name):
                await self._services.start(name, self.endpoint)

    async def require_membership_service(self, bus: Bus, timeout: float | None) -> None:
        """Wait for an external membership service, which may start later than this node.

        Raises:
            ControlPlaneUnreachable: If the service does not reply within `timeout` seconds.
        """
        await wait_for_membership_service(bus, self.endpoint.url, timeout, self._notify)

    async def watch(self, bus: Bus, on_broker_restart: Callable[[], None]) -> None:
        """Restart the broker and the services whenever they fail, until the task is canceled.

        With an external broker, this only warns if the monitor is missing. With a peer's broker,
        it returns immediately. `on_broker_restart` is called whenever a new broker process starts.
        """
        if isinstance(self._selected, _ExternalBroker):
            await ServiceWatcher().run(
                bus, lambda health: warn_if_unmonitored(health, self._notify)
            )
        elif self._hosted is not None:
            watchdog = self._hosted.attach_watchdog(self._notify, on_broker_restart)
            async with Tasks() as tasks:
                if self.endpoint.key:
                    tasks.start(watchdog.reload_certificates_forever())
                await self._supervise(bus, watchdog)

    async def _supervise(self, bus: Bus, watchdog: BrokerWatchdog) -> None:
        """Poll the local broker and the services until the supervisor stops."""
        services = ServiceMonitor(self._supervisor, self._notify)
        # A broker that exits breaks the connection, so a disconnect triggers an immediate check.
        disconnected = asyncio.Event()
        bus.add_connection_lost_callback(disconnected.set)
        while True:
            timeout = CHECK_INTERVAL if bus.connected else _DISCONNECTED_CHECK_INTERVAL
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await disconnected.wait()
            disconnected.clear()
            if self._supervisor.stopping():
                return

            await watchdog.poll()
            await services.poll(bus)

    def stop(self) -> None:
        """Stop the broker gracefully and release the lock on its data directory."""
        hosted = self._hosted
        if hosted is None:
            return
        # The thread allows a timeout, because a hung state directory would block the stop forever.
        try:
            stopped = BackgroundWriter("broker-stop").call(lambda: hosted.stop(self._notify))
            stopped.result(_STOP_TIMEOUT)
        except TimeoutError:
            self._notify(
                f"failed to stop the broker: the state directory {self._home} is not responding",
                warning=True,
            )

    def kill(self) -> None:
        """Kill the broker immediately."""
        if self._hosted is not None:
            self._hosted.broker.kill()


@contextlib.contextmanager
def temporary_membership_service(endpoint: Endpoint) -> Iterator[None]:
    """Run the membership service for a job without launchers, on a temporary broker."""
    env = os.environ | {
        child_process_env.ENDPOINT: child_process_env.to_env(endpoint.acting_as("service", "*"))
    }
    command = with_parent_death_signal([sys.executable, "-P", "-m", "reknit.services.membership"])
    with subprocess.Popen(command, env=env, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()
