"""Starts, finds and supervises the NATS broker and the services.

The process that starts a broker also runs the four services: one launcher of the job in an embedded
control plane, or `reknit up`. Every other launcher only connects, and reports the services that do
not respond.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

from reknit._utils import output, state_files
from reknit._utils.background_tasks import Tasks
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import ControlPlaneUnreachable
from reknit._utils.prctl import with_parent_death_signal
from reknit.bus.bus import Bus
from reknit.bus.service_runner.service import JOB, PING
from reknit.config import child_process_env
from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, JobDirectory, ProcessId
from reknit.config.resolve import MONITOR_PORT_FILE
from reknit.security.dashboard_token import TOKEN_FILE

from . import broker_lookup
from .broker_watchdog import CHECK_INTERVAL, BrokerWatchdog
from .dashboard_url import read_token, with_token
from .embedded_broker import Broker, BrokerCredentials
from .job_reader import ping_all
from .notify import Notify
from .process_supervisor import ProcessSupervisor, module
from .service_health import (
    HEALTHY_PING_INTERVAL,
    PING_INTERVAL,
    SERVICES,
    ServiceMonitor,
    ping_services,
)

# The monitor service writes the dashboard's port to this file, or the reason why it has none.
DASHBOARD_PORT_FILE = "monitor.port"

# Seconds between checks of the broker while the connection to it is down.
_DISCONNECTED_CHECK_INTERVAL = 0.25
# Seconds between the broker's own pings of its clients. Only ring mode needs frequent pings,
# because it uses the disconnect of an unresponsive client as evidence of a failure.
_RESTART_MODE_BROKER_PING_INTERVAL = 5

# Seconds to wait for the lock on the broker's directory.
_LOCK_TIMEOUT = 0.3
# Seconds for stopping the broker, copying its last events and releasing its lock.
_STOP_TIMEOUT = 30.0
# Seconds to wait for a broker that another process runs.
_JOIN_TIMEOUT = 10.0
# Seconds of waiting for an external membership service after which a warning is printed.
_NOTICE_DELAY = 5.0

_START_SERVICES_HINT = (
    f"use the broker of `reknit up`, or run `reknit service NAME` for each of {', '.join(SERVICES)}"
)
_TRACE_DIR_VARIABLE = "REKNIT_TRACE_DIR"
_TOKEN_FILE_VARIABLE = "REKNIT_MONITOR_TOKEN_FILE"  # noqa: S105 - a variable name


class DashboardMessage(NamedTuple):
    """A message with the dashboard's URL, or with the reason why it is unavailable."""

    text: str
    is_available: bool


class _Role(enum.Enum):
    """The responsibility of this process for the broker and the services."""

    # This process runs them, and restarts them when they fail.
    HOST = enum.auto()
    # Another launcher of the job runs them, so this process supervises nothing.
    PEER_CLIENT = enum.auto()
    # They are independent of the launchers. This process only warns of unresponsive services.
    EXTERNAL_CLIENT = enum.auto()


class ControlPlane:
    """The broker and the services of a job, supervised for the lifetime of the launcher.

    First select the broker, which determines the role of this process:

    * `use_external_broker` makes it an `EXTERNAL_CLIENT`.
    * `try_start_broker` and `start_or_join` make it the `HOST` if they start the broker. Otherwise,
      it remains a `PEER_CLIENT`. In a rendezvous, call `set_broker_address` first.

    Then, in any role, call `serve`, run `watch` as a task, and finally call `stop`. Call all
    methods on the main thread.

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
        self._role = _Role.PEER_CLIENT
        self._log_directory = logs
        self._supervisor = supervisor
        self._notify = notify
        self._endpoint: Endpoint | None = None

        # The broker that this process may start.
        self._broker: Broker | None = None
        # Holds the lock on `directory` while the broker runs.
        self._directory_lock = contextlib.ExitStack()
        self._host = loopback()
        self._port = 0
        self._credentials: BrokerCredentials | None = None
        self._broker_ping_interval = _RESTART_MODE_BROKER_PING_INTERVAL if restart_mode_only else 1
        self._watchdog: BrokerWatchdog | None = None

        self._dashboard: DashboardMessage | None = None
        self._dashboard_read: Future[None] | None = None

    @property
    def hosts_broker(self) -> bool:
        """Whether this process runs the broker."""
        return self._role is _Role.HOST

    @property
    def storage_problem(self) -> str | None:
        """Why the local broker cannot store events, if `watch` has found that it cannot."""
        return self._watchdog.storage_problem if self._watchdog else None

    @property
    def endpoint(self) -> Endpoint:
        """The broker's URL and credentials. A broker must have been selected or started."""
        assert self._endpoint is not None
        return self._endpoint

    @property
    def process_ids(self) -> tuple[ProcessId, ...]:
        """The broker's process, or an empty tuple if another process runs the broker."""
        pid = self._broker.pid if self._broker else None
        return (ProcessId.of(pid, "broker"),) if pid else ()

    @property
    def _dashboard_port_file(self) -> Path:
        return self._log_directory.path / DASHBOARD_PORT_FILE

    def poll_dashboard_message(self) -> DashboardMessage | None:
        """Return the message about the dashboard, if this process runs the monitor service.

        Each call refreshes the message in the background.
        """
        is_reading = self._dashboard_read is not None and not self._dashboard_read.done()
        if self.hosts_broker and not is_reading:
            self._dashboard_read = state_files.writer.call(self._read_dashboard)
        return self._dashboard

    def _read_dashboard(self) -> None:
        self._dashboard = read_dashboard_message(self._log_directory, self.endpoint)

    def use_external_broker(self, endpoint: Endpoint) -> None:
        """Select an existing NATS broker instead of starting one."""
        self._role = _Role.EXTERNAL_CLIENT
        self._endpoint = endpoint

    def set_broker_address(
        self, endpoint: Endpoint, host: str, port: int, credentials: BrokerCredentials
    ) -> None:
        """Fix the broker's address and credentials, so that any node can start it."""
        self._endpoint = endpoint
        self._host = host
        self._port = port
        self._credentials = credentials

    def try_start_broker(self, holder: str, *, host: str = "", port: int = 0) -> bool:
        """Start the local NATS broker. Return False if another process already runs it.

        Call this on the main thread, because the kernel kills the broker when the thread that
        started it exits.
        """
        assert self.directory is not None
        if host:
            self._host = host
        timeout = _LOCK_TIMEOUT
        if self.directory.holder().startswith(broker_lookup.READ_ONLY_HOLDER):
            # A read-only command releases the lock quickly, so wait for it.
            timeout = broker_lookup.READER_TIMEOUT
        if not self._directory_lock.enter_context(self.directory.control(holder, wait=timeout)):
            self._directory_lock.close()
            return False

        try:
            self._broker = broker_lookup.start_broker(
                self.directory,
                host=self._host,
                port=port or self._port,
                any_port=self._endpoint is None,
                credentials=self._credentials,
                ping_interval=self._broker_ping_interval,
            )
        except BaseException:
            self._directory_lock.close()
            raise

        self._role = _Role.HOST
        if self._credentials is None:  # Otherwise, `set_broker_address` has set the endpoint.
            self._endpoint = self._broker.endpoint
        self.directory.save_endpoint(self.endpoint)
        return True

    async def start_or_join(self, holder: str, *, host: str = "", port: int = 0) -> None:
        """Start the local broker, or use it if another process on this machine runs it."""
        assert self.directory is not None
        deadline = time.monotonic() + _JOIN_TIMEOUT
        while not self.try_start_broker(holder, host=host, port=port):
            endpoint = self.directory.endpoint()
            if endpoint is not None:
                with contextlib.suppress(ControlPlaneUnreachable):
                    bus = await Bus.connect(endpoint, source="launcher-look", timeout=1.0)
                    await bus.close()
                    self._endpoint = endpoint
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
                await self._start_service(name)

    async def require_membership_service(self, bus: Bus, timeout: float | None) -> None:
        """Wait for an external membership service, which may start later than this node.

        Raises:
            ControlPlaneUnreachable: If the service does not reply within `timeout` seconds.
        """
        problem = f"no membership service is responding on the broker {self.endpoint.url}"
        started = time.monotonic()
        has_warned = False
        while not await ping_all(bus, {"membership": ("membership", PING)}, HEALTHY_PING_INTERVAL):
            if not bus.connected:
                return  # The next request waits for the broker, and reports it as the cause.
            waited = time.monotonic() - started
            if timeout is not None and waited >= timeout:
                raise ControlPlaneUnreachable(problem, hint=_START_SERVICES_HINT)
            if waited >= _NOTICE_DELAY and not has_warned:
                self._notify(f"waiting, because {problem}; {_START_SERVICES_HINT}", warning=True)
                has_warned = True
            await asyncio.sleep(PING_INTERVAL)

    async def _start_service(self, name: str) -> None:
        env = {
            child_process_env.ENDPOINT: child_process_env.to_env(self.endpoint),
            _TRACE_DIR_VARIABLE: str(self._log_directory.traces),
        }
        if isinstance(self.directory, JobDirectory):  # The job's own broker serves no other jobs.
            env[JOB] = self.directory.name
        if name == "monitor":
            await asyncio.wrap_future(state_files.writer.call(self._remove_dashboard_files))
            env[MONITOR_PORT_FILE] = str(self._dashboard_port_file)
            env[_TOKEN_FILE_VARIABLE] = str(self._log_directory.path / TOKEN_FILE)
            # The monitor reads the workers' log files from there.
            env["REKNIT_HOME"] = str(self._log_directory.home)
        await self._supervisor.start(
            module(name, f"reknit.services.{name}", env, self._log_directory.logs / f"{name}.log")
        )

    def _remove_dashboard_files(self) -> None:
        self._dashboard_port_file.unlink(missing_ok=True)
        if isinstance(self.directory, JobDirectory):
            # Force a new token. A browser tab that stayed open may have sent the previous one to
            # another process that took over the port.
            (self._log_directory.path / TOKEN_FILE).unlink(missing_ok=True)

    async def wait_for_services(self, bus: Bus, timeout: float) -> list[str]:
        """Wait up to `timeout` seconds for all services to reply.

        Return the names of those that did not.
        """
        deadline = time.monotonic() + timeout
        missing = list(SERVICES)
        while missing and time.monotonic() < deadline:
            responding = await ping_services(bus)
            missing = [name for name in SERVICES if name not in responding]
        return missing

    async def watch(self, bus: Bus, on_broker_restart: Callable[[], None]) -> None:
        """Restart the broker and the services whenever they fail, until the task is canceled.

        `on_broker_restart` is called each time a new broker process starts.
        """
        if self._role is _Role.EXTERNAL_CLIENT:
            await self._supervise(bus, ServiceMonitor(supervisor=None, notify=self._notify))
        elif self._role is _Role.HOST:
            assert self._broker is not None
            assert self.directory is not None
            self._watchdog = BrokerWatchdog(
                self._broker, self.directory, self._notify, on_broker_restart
            )
            async with Tasks() as tasks:
                if self.endpoint.key:
                    tasks.start(self._watchdog.reload_certificates_forever())
                await self._supervise(bus, ServiceMonitor(self._supervisor, self._notify))

    async def _supervise(self, bus: Bus, services: ServiceMonitor) -> None:
        """Poll the local broker and the services until the supervisor stops."""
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

            if self._watchdog is not None:
                await self._watchdog.poll()
            await services.poll(bus)

    def stop(self) -> None:
        """Stop the broker gracefully and release the lock on its data directory."""
        try:
            BackgroundWriter("broker-stop").call(self._stop).result(_STOP_TIMEOUT)
        except TimeoutError:
            self._notify(
                f"failed to stop the broker: the state directory {self._log_directory.home} is not "
                "responding",
                warning=True,
            )

    def _stop(self) -> None:
        if self._broker is not None:
            warning = self._broker.stop()
            if warning is not None:
                self._notify(warning, warning=True)
        self._directory_lock.close()

    def kill(self) -> None:
        """Kill the broker immediately."""
        if self._broker is not None:
            self._broker.kill()


def read_dashboard_message(
    directory: ControlDirectory, endpoint: Endpoint | None
) -> DashboardMessage | None:
    """Return the message about the dashboard, or None until the monitor service has started."""
    try:
        content = (directory.path / DASHBOARD_PORT_FILE).read_text().strip()
    except OSError:
        return None
    if not content.isdecimal():
        return DashboardMessage(f"dashboard unavailable: {content}", is_available=False)

    url = with_token(
        f"http://{join(loopback(), int(content))}/",
        read_token(directory.path / TOKEN_FILE),
        on_terminal=output.is_terminal(sys.stderr),
        secured=endpoint is None or bool(endpoint.key),
    )
    return DashboardMessage(f"dashboard: {url}", is_available=True)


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
