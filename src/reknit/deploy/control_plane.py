"""Starts the broker and the services, restarts them when they fail, and stops them."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple, Protocol
from urllib.parse import urlencode

import msgspec

from reknit._utils import output, state_files
from reknit._utils.atomic_file import own_directory
from reknit._utils.background_tasks import Tasks, until_next_period, wait_for_event
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.backoff import pauses
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, UsageError
from reknit._utils.processes import with_parent_death_signal
from reknit.bus.bus import Bus
from reknit.bus.service import JOB
from reknit.bus.url_file import UrlFile
from reknit.config.child_process_env import (
    ENDPOINT,
    REDUCTION_SERVER,
    Endpoint,
    ServerContext,
    to_env,
)
from reknit.config.home import ControlDirectory, Home, JobDirectory, ProcessId
from reknit.config.hosts import join
from reknit.config.node_options import NodeOptions
from reknit.config.resolve import JOB_SECRET, MONITOR_PORT_FILE, SECRET_ENV
from reknit.config.sockets import loopback
from reknit.config.text_files import read_text
from reknit.security.dashboard_token import TOKEN_FILE

from .broker_lookup import LOCK_TIMEOUT, READ_ONLY_HOLDER, READER_TIMEOUT, connected
from .embedded_broker import Broker, BrokerCredentials, StorageFailure
from .process_supervisor import MAX_PAUSE, MIN_PAUSE, ProcessSupervisor, Program, module
from .service_health import (
    CHECK_SECONDS,
    SERVICES,
    UNDELIVERED_FILE,
    ServiceWatcher,
    missing_service_warnings,
    ping,
    ping_services,
)

# The monitor service writes the dashboard's port to this file, or the reason why it has none.
DASHBOARD_PORT_FILE = "monitor.port"

_CHECK_INTERVAL = 1.0
_DISCONNECTED_CHECK_INTERVAL = 0.25
_JOIN_TIMEOUT = 10.0  # Seconds to wait for a broker that another local launcher hosts.
_NOTICE_DELAY = 5.0  # Seconds without an external membership service before a warning.
_STOP_TIMEOUT = 30.0  # Seconds for stopping the broker and copying its last events.
# Consecutive pings without a reply after which a service is restarted. A duration would also count
# the time for which this process itself was suspended.
_MAX_MISSED_PINGS = 10


class Notify(Protocol):
    """Prints a message without blocking the event loop."""

    def __call__(self, text: str, /, *, warning: bool = False) -> None:
        """Print `text`, and highlight it if it is a warning."""


class ControlPlane:
    """The broker and the services of a launcher or of `reknit up`.

    First select the broker with `use_external_broker`, `start_or_join`, `try_start_broker` or
    `use_broker`. Then call `serve`, run `watch` as a task, and finally call `stop`,
    whichever process hosts the broker. Use only the main thread, because the kernel kills the
    broker when the thread that started it exits.
    """

    endpoint: Endpoint  # Set when the broker is selected.

    def __init__(
        self,
        directory: ControlDirectory,
        supervisor: ProcessSupervisor,
        notify: Notify,
        *,
        restart_mode_only: bool = False,
    ) -> None:
        self.storage_problem: str | None = None  # Why the hosted broker cannot store events.
        self.directory_lock = contextlib.ExitStack()  # Held while this process hosts the broker.
        self.directory = directory
        self.service_env: dict[str, str] = {}  # Further variables for the services.
        self.job_secret = ""  # With it, a launcher's monitor encrypts the job's stored history.
        self._supervisor = supervisor
        self._notify = notify
        # Only ring mode uses the disconnect of an unresponsive client as evidence of a failure.
        self._ping_interval = 5 if restart_mode_only else 1
        self._is_external = False
        self._url_file: UrlFile | None = None
        self._broker: Broker | None = None
        # A storage check can block, so it runs on a separate thread.
        self._checker = BackgroundWriter("broker-storage")
        self._dashboard: DashboardMessage | None = None
        self._dashboard_read: Future[None] | None = None

    @property
    def hosts_broker(self) -> bool:
        """Whether this process runs the broker."""
        return self._broker is not None

    @property
    def process_ids(self) -> tuple[ProcessId, ...]:
        """The process of the hosted broker, if there is one."""
        pid = self._broker.pid if self._broker else None
        return (ProcessId.of(pid, "broker"),) if pid else ()

    def use_external_broker(self, endpoint: Endpoint) -> None:
        """Select a broker that no launcher hosts."""
        self.endpoint = endpoint
        self._is_external = True

    @property
    def has_endpoint(self) -> bool:
        """Whether `use_broker` has been called."""
        return self._url_file is not None

    def use_broker(self, endpoint: Endpoint) -> None:
        """Select the broker of a rendezvous. Disconnected clients follow each later call."""
        has_moved = self.has_endpoint
        self._url_file = self._url_file or UrlFile()
        self._url_file.write(endpoint.url)
        self.endpoint = msgspec.structs.replace(endpoint, url_file=self._url_file.path)
        if has_moved:
            # A later endpoint may have been saved before the writer runs.
            state_files.writer.submit(self._try_to_save_endpoint)

    def _try_to_save_endpoint(self) -> None:
        with contextlib.suppress(UsageError):  # The state directory's alert reports a full disk.
            self.directory.save_endpoint(self.endpoint)

    async def start_or_join(self, *, host: str, port: int) -> None:
        """Start the job's broker, or use it if another launcher on this machine hosts it."""
        directory = self.directory
        deadline = time.monotonic() + _JOIN_TIMEOUT
        while not self.try_start_broker("run", host, port):
            if endpoint := directory.endpoint():
                with contextlib.suppress(ControlPlaneUnreachable):
                    async with connected(endpoint, "launcher-look", timeout=1.0):
                        self.endpoint = endpoint
                    return
            if time.monotonic() > deadline:
                raise ControlPlaneUnreachable(
                    f"the broker of {directory.path} (run by {directory.holder()}) is not "
                    "responding",
                    hint="try again, or stop that process",
                )
            await asyncio.sleep(0.05)

    def try_start_broker(
        self,
        command: str,
        host: str,
        port: int,
        credentials: BrokerCredentials | None = None,
    ) -> bool:
        """Lock the directory for `command` and start its broker. Return False if it is locked.

        A rendezvous passes `credentials`, and has already set the `endpoint` that all nodes use.
        """
        directory = self.directory
        wait = READER_TIMEOUT if directory.holder().startswith(READ_ONLY_HOLDER) else LOCK_TIMEOUT
        with contextlib.ExitStack() as lock:
            if not lock.enter_context(directory.lock_broker(command, wait=wait)):
                return False
            broker = Broker(
                directory.store,
                port,
                host=host,
                die_with_parent=True,
                secure=Home(directory.home).secure,
                credentials=credentials,
                ping_interval=self._ping_interval,
            )
            broker.start()
            self._broker = broker
            self.directory_lock = lock.pop_all()
        if credentials is None:
            self.endpoint = broker.endpoint
        directory.save_endpoint(self.endpoint)
        return True

    async def serve(self, names: tuple[str, ...] = SERVICES) -> None:
        """Start the services that are not running yet, if this process hosts the broker."""
        directory = self.directory
        for name in names:
            if not self.hosts_broker or self._supervisor.was_started(name):
                continue
            env = {ENDPOINT: to_env(self.endpoint), "REKNIT_TRACE_DIR": str(directory.traces)}
            env |= self.service_env
            if isinstance(directory, JobDirectory):
                env[JOB] = directory.name
            if name == "monitor":
                await asyncio.wrap_future(state_files.writer.call(self._remove_dashboard_files))
                env[JOB_SECRET] = self.job_secret
                env[MONITOR_PORT_FILE] = str(directory.path / DASHBOARD_PORT_FILE)
                env["REKNIT_MONITOR_TOKEN_FILE"] = str(directory.path / TOKEN_FILE)
                env["REKNIT_HOME"] = str(directory.home)  # The monitor reads the workers' logs.
            log = directory.logs / f"{name}.log"
            await self._supervisor.start(module(name, f"reknit.services.{name}", env, log))

    def _remove_dashboard_files(self) -> None:
        (self.directory.path / DASHBOARD_PORT_FILE).unlink(missing_ok=True)
        if isinstance(self.directory, JobDirectory):
            # Force a new token. A browser tab that stayed open may have sent the previous one to
            # another process that took over the port.
            (self.directory.path / TOKEN_FILE).unlink(missing_ok=True)

    async def require_membership_service(self, bus: Bus, timeout: float | None) -> None:
        """Wait for an external membership service, which may start later than this node."""
        problem = f"no membership service is responding on the broker {self.endpoint.url}"
        hint = (
            "use the broker of `reknit up`, or run `reknit service NAME` for each of "
            f"{', '.join(SERVICES)}"
        )
        started = time.monotonic()
        has_warned = False
        # After a disconnect, the next request waits for the broker, and reports it as the cause.
        while not await ping(bus, "membership", CHECK_SECONDS) and bus.connected:
            waited = time.monotonic() - started
            if timeout is not None and waited >= timeout:
                raise ControlPlaneUnreachable(problem, hint=hint)
            if waited >= _NOTICE_DELAY and not has_warned:
                self._warn(f"waiting, because {problem}; {hint}")
                has_warned = True
            await asyncio.sleep(_CHECK_INTERVAL)

    def poll_dashboard_message(self) -> DashboardMessage | None:
        """Return the last known message, and refresh it on a thread, because storage may hang."""

        def read() -> None:
            self._dashboard = read_dashboard_message(self.directory)

        # Until the monitor service starts, the file may be that of an earlier broker on this node.
        has_monitor = self._supervisor.was_started("monitor")
        if has_monitor and (self._dashboard_read is None or self._dashboard_read.done()):
            self._dashboard_read = state_files.writer.call(read)
        return self._dashboard

    async def watch(self, bus: Bus, on_broker_restart: Callable[[], None]) -> None:
        """Repair a hosted control plane, or report the missing services of an external one."""
        if self._is_external:
            await ServiceWatcher().run(
                bus, lambda health: warn_if_unmonitored(health, self._notify)
            )
        elif self._broker:
            async with Tasks() as tasks:
                tasks.start(self._kill_hung_services(bus))
                if self.endpoint.key:
                    tasks.start(self._reload_certificates(self._broker))
                await self._supervise_broker(bus, self._broker, on_broker_restart)

    async def _supervise_broker(
        self, bus: Bus, broker: Broker, on_restart: Callable[[], None]
    ) -> None:
        # A broker that exits breaks the connection, so a disconnect triggers an immediate check.
        disconnected = asyncio.Event()
        bus.add_connection_lost_callback(disconnected.set)
        reported_error = None
        backoff = pauses(MIN_PAUSE, MAX_PAUSE)
        while True:
            interval = _CHECK_INTERVAL if bus.connected else _DISCONNECTED_CHECK_INTERVAL
            await wait_for_event(disconnected, until_next_period(time.monotonic(), interval))
            disconnected.clear()
            if self._supervisor.stopping():
                return

            broker.storage.maintain()
            copy_error = broker.storage.copy_error
            if copy_error and not reported_error:
                self._warn(
                    f"failed to copy events to {broker.store}: {copy_error}; retrying while the "
                    "job runs"
                )
            reported_error = copy_error

            try:
                failure = await asyncio.wrap_future(self._checker.call(broker.check_storage))
                if message := self._prepare_storage_repair(broker, failure):
                    broker.stop()
                    broker.start()
                    self._warn(message)
                    on_restart()
                elif not broker.alive:
                    self._warn("the broker exited; restarting it")
                    broker.start()
                    on_restart()
                backoff = pauses(MIN_PAUSE, MAX_PAUSE)
            except (ReknitError, OSError) as error:
                self._warn(f"failed to restart the broker: {error}")
                await asyncio.sleep(next(backoff))

    def _prepare_storage_repair(self, broker: Broker, failure: StorageFailure | None) -> str | None:
        """Return the message for a restart if that would help, or else warn once of a failure."""
        if failure is None:
            self.storage_problem = None
        elif failure.has_space and failure.has_lost_files:
            return f"restarted the broker from its copy of {failure.cause}"
        elif failure.has_space:
            return (
                "restarted the broker, which has space again after a failed write to "
                f"{failure.cause}"
            )
        elif Home(self.directory.home).is_fallback and not broker.store.exists():
            # A cleanup of TMPDIR has deleted the state directory, and the only event log with it.
            own_directory(self.directory.home)
            self.directory.make()
            return f"restarted the broker, because {broker.store} was deleted"
        elif self.storage_problem is None:
            self.storage_problem = f"the broker cannot store events in {failure.cause}"
            self._warn(
                f"{self.storage_problem}; free some space, or the job cannot recover from a failure"
            )
        return None

    async def _reload_certificates(self, broker: Broker) -> None:
        while True:
            await asyncio.sleep(_CHECK_INTERVAL)
            try:
                await asyncio.wrap_future(state_files.writer.call(broker.reload))
            except (ReknitError, OSError) as error:
                self._warn(f"failed to reload the broker's certificates: {error}")
                await asyncio.sleep(MAX_PAUSE)

    async def _kill_hung_services(self, bus: Bus) -> None:
        """Kill each service that has stopped replying, so that the supervisor restarts it."""
        missed_pings: dict[str, int] = {}  # A service counts as starting until its first reply.
        while True:
            are_healthy = all(missed_pings.get(name) == 0 for name in SERVICES)
            until_check = until_next_period(time.monotonic(), CHECK_SECONDS)
            await asyncio.sleep(until_check if are_healthy else _CHECK_INTERVAL)
            # A broker whose storage hangs may not deliver the pings.
            can_ping = bus.connected and self._checker.blocked_seconds <= _CHECK_INTERVAL
            if not can_ping:
                continue
            for name, has_replied in (await ping_services(bus)).items():
                if has_replied:
                    missed_pings[name] = 0
                elif name in missed_pings:
                    # An unreachable broker is not the service's fault.
                    missed_pings[name] = missed_pings[name] + 1 if bus.connected else 0
                    is_hung = missed_pings[name] >= _MAX_MISSED_PINGS
                    if is_hung and self._supervisor.signal(name, signal.SIGKILL):
                        self._warn(f"the {name} service is not responding; restarting it")
                        del missed_pings[name]

    def stop(self) -> None:
        """Stop a hosted broker gracefully, and unlock the directory."""
        broker = self._broker
        if broker is None:
            return

        def stop_and_unlock() -> None:
            if warning := broker.stop():
                self._warn(warning)
            with contextlib.suppress(OSError):
                undelivered = self.directory.path / UNDELIVERED_FILE
                for line in undelivered.read_text(errors="replace").splitlines():
                    self._warn(line)
                undelivered.unlink()
            self.directory_lock.close()

        # The thread allows a timeout, because a hung state directory would block the stop forever.
        try:
            BackgroundWriter("broker-stop").call(stop_and_unlock).result(_STOP_TIMEOUT)
        except TimeoutError:
            self._warn(
                f"failed to stop the broker: the state directory {self.directory.home} is not "
                "responding"
            )

    def kill(self) -> None:
        """Kill a hosted broker."""
        if self._broker:
            self._broker.kill()

    def _warn(self, text: str) -> None:
        self._notify(text, warning=True)


def warn_if_unmonitored(health: Mapping[str, bool], notify: Notify) -> None:
    """Warn of the missing services if the monitor, which would raise alerts, is one of them."""
    if health.get("monitor") is False:
        for warning in missing_service_warnings(health):
            notify(warning, warning=True)


# --- Services that run outside a `ControlPlane` ---


def service_program(name: str, endpoint: Endpoint) -> Program:
    """Return the program of a service that handles all jobs of a broker."""
    env = {ENDPOINT: to_env(endpoint.acting_as("service", "*"))}
    return module(name, f"reknit.services.{name}", env)


@contextlib.contextmanager
def temporary_membership_service(endpoint: Endpoint) -> Iterator[None]:
    """Run the membership service for a job without launchers, on a temporary broker."""
    program = service_program("membership", endpoint)
    command = with_parent_death_signal(program.argv)
    with subprocess.Popen(command, env=program.environment, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def server_program(
    name: str,
    directory: JobDirectory,
    options: NodeOptions,
    *,
    endpoint: Endpoint,
    host: str,
    secret: str,
) -> Program:
    """Return the command and environment of a reduction server for the job in `directory`.

    The server has the permissions of a node, because it sees the same data.
    """
    endpoint = msgspec.structs.replace(endpoint, system_user="", system_password="")
    context = ServerContext(
        endpoint=endpoint.acting_as("agent", directory.name, name),
        job=directory.name,
        name=name,
        secret=secret,
        host=host,
        **msgspec.structs.asdict(options),
    )
    env = {
        REDUCTION_SERVER: to_env(context),
        "REKNIT_TRACE_DIR": str(directory.traces),
    }
    program = module(name, "reknit.services.reduction", env, directory.logs / f"{name}.log")
    return dataclasses.replace(program, unset=SECRET_ENV)


async def has_drained(code: int) -> bool:
    """Return whether a server has exited on request, in which case it is not restarted."""
    return code == 0


# --- The URL of the monitor service's dashboard ---


class DashboardMessage(NamedTuple):
    """A message with the dashboard's URL, or with the reason why it is unavailable."""

    text: str
    is_available: bool


def read_dashboard_message(directory: ControlDirectory) -> DashboardMessage | None:
    """Return the message about the dashboard, or None until the monitor service has started."""
    try:
        content = (directory.path / DASHBOARD_PORT_FILE).read_text().strip()
    except OSError:
        return None
    if not content.isdecimal():
        return DashboardMessage(f"dashboard unavailable: {content}", is_available=False)

    url = f"http://{join(loopback(), int(content))}/"
    # A pipe or a file may be a log that other users can read, such as the output of a Slurm job.
    if output.is_terminal(sys.stderr):
        text = f"dashboard: {with_token(url, read_token(directory.path / TOKEN_FILE))}"
    else:
        text = f"dashboard: {url} (`reknit dashboard` prints the URL with its token)"
    return DashboardMessage(text, is_available=True)


def read_token(file: Path) -> str | None:
    """Return the dashboard's access token, or None if its file is empty or cannot be read."""
    try:
        return read_text(file, "the token file").strip() or None
    except UsageError:
        return None


def with_token(url: str, token: str | None) -> str:
    """Return a URL that logs in to the dashboard, if there is a token."""
    # Browsers do not send the fragment to a server, so it appears in no proxy's log.
    return f"{url}#{urlencode({'token': token})}" if token else url
