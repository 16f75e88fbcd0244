"""Starts, finds and supervises the NATS broker and the services for a launcher (a `reknit run` process).

A job's event log is always stored where the job's first run created it: in the data directory of `reknit up`, or in the
job's directory. In the latter case, one launcher runs the broker. The other launchers on the machine monitor the
directory's lock and start the broker if that launcher exits.

If a service that another launcher started stops responding, this launcher starts its own instance. Two instances of a
service can safely run at the same time.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

from reknit.bus.bus import Bus
from reknit.config import child_process_env
from reknit.config.address import join
from reknit.config.address_family import loopback
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, JobDirectory, ProcessId
from reknit.config.resolve import MONITOR_PORT_FILE
from reknit.runtime import state_files
from reknit.runtime.background_tasks import Tasks
from reknit.runtime.background_writer import BackgroundWriter
from reknit.runtime.errors import ControlPlaneUnreachable, ReknitError
from reknit.security.dashboard_token import TOKEN_FILE
from reknit.security.key_file import read_key
from reknit.service_runner.service import INSTANCE, JOB, PING

from . import broker_lookup, output
from .dashboard_url import read_token, with_token
from .embedded_broker import Broker, Credentials
from .job_reader import ping_all
from .process_supervisor import ProcessSupervisor, module

SERVICES = ("membership", "shards", "checkpoint", "monitor")
STANDBY = "membership-standby"
"""Name of the second instance of the membership service, which `--standby` starts."""
DASHBOARD_PORT_FILE = "monitor.port"
EXTERNAL_SERVICE_TIMEOUT = 3.0  # Seconds without a reply from an external service before a local one is started.
MAX_MISSED_PINGS = 10
"""Consecutive pings without a reply after which a local service that has replied before is killed and restarted.

A duration would also count the time for which the launcher itself was blocked or suspended.
"""
_STOP_TIMEOUT = 30.0  # Seconds for stopping the broker, copying its last events and releasing its lock.
PING_INTERVAL = 1.0
_HEALTHY_PING_INTERVAL = 3.0  # Replaces `PING_INTERVAL` while all services are local and have replied to the last ping.
_PING_TIMEOUT = 0.8
_MAX_RETRY_PAUSE = 5.0
_RESTART_MODE_BROKER_PING_INTERVAL = 5
"""Seconds between the broker's pings. Only ring mode needs the disconnect of an unresponsive client as evidence."""
_JOIN_TIMEOUT = 10.0  # Seconds to wait for a broker that another process runs.
_TRACES = "REKNIT_TRACE_DIR"
_TOKEN_FILE = "REKNIT_MONITOR_TOKEN_FILE"  # noqa: S105 - a variable name

Notify = Callable[[str, bool], None]  # Receives a message, and whether it is a warning.


@dataclasses.dataclass(slots=True)
class _Service:
    last_reply: float
    ours: bool = False
    has_replied: bool = False
    missed_pings: int = 0


class ControlPlane:
    """The broker and the services of a job, supervised for the lifetime of the launcher."""

    def __init__(
        self,
        directory: ControlDirectory | None,
        logs: ControlDirectory,
        supervisor: ProcessSupervisor,
        notify: Notify,
        *,
        standby: bool = False,
        restart_mode_only: bool = False,
    ) -> None:
        self._broker_ping_interval = _RESTART_MODE_BROKER_PING_INTERVAL if restart_mode_only else 1
        self.directory = directory  # The directory with the broker's store; None for an external broker.
        self.ours = False  # Whether this process runs the broker.
        self._logs = logs
        self._supervisor = supervisor
        self._notify = notify
        self._broker: Broker | None = None
        self._endpoint: Endpoint | None = None
        self._lock = contextlib.ExitStack()
        self._names = (*SERVICES, STANDBY) if standby else SERVICES
        self._services = {name: _Service(time.monotonic()) for name in self._names}
        self._host = loopback()
        self._port = 0
        self._credentials: Credentials | None = None
        self.storage_problem: str | None = None  # Why the local broker cannot store events.
        self._copy_error: str | None = None
        self._storage_checker = BackgroundWriter("broker-storage")
        self._dashboard = ("", False)
        self._dashboard_read: Future[None] | None = None

    @property
    def endpoint(self) -> Endpoint:
        """The broker's URL and credentials, which are available once a broker has been selected or started."""
        assert self._endpoint is not None
        return self._endpoint

    @property
    def marks(self) -> tuple[ProcessId, ...]:
        """The PID and start time of the broker process, or an empty tuple if this launcher does not run the broker."""
        pid = self._broker_pid
        return (ProcessId.of(pid, "broker"),) if pid else ()

    @property
    def _broker_pid(self) -> int | None:
        return self._broker.pid if self._broker else None

    @property
    def _dashboard_port_file(self) -> Path:
        return self._logs.path / DASHBOARD_PORT_FILE

    def dashboard_message(self) -> tuple[str, bool]:
        """Return a message with the dashboard's URL or error, and whether the dashboard is available.

        The message is empty unless this launcher runs the monitor service. Each call refreshes it in the background.
        """
        is_reading = self._dashboard_read is not None and not self._dashboard_read.done()
        if self._services["monitor"].ours and not is_reading:
            self._dashboard_read = state_files.writer.call(self._read_dashboard)
        return self._dashboard

    def _read_dashboard(self) -> None:
        self._dashboard = read_dashboard_message(self._logs, self.endpoint)

    def use(self, endpoint: Endpoint) -> None:
        """Select an existing NATS broker instead of starting one."""
        self._endpoint = endpoint

    def configure(self, endpoint: Endpoint, host: str, port: int, credentials: Credentials) -> None:
        """Set the broker's address and credentials in advance, so that they are the same whichever node starts it."""
        self._endpoint, self._host, self._port, self._credentials = endpoint, host, port, credentials

    def own(self, holder: str, *, host: str = "", port: int = 0, wait_for_reader: bool = True) -> bool:
        """Start the local NATS broker. Return False if another process already runs it.

        Call this on the main thread, because the kernel kills the broker when the thread that started it exits.
        """
        assert self.directory is not None
        self._host = host or self._host
        # A read-only command releases the lock quickly, so wait for it.
        timeout = (
            broker_lookup.READER_TIMEOUT
            if wait_for_reader and self.directory.holder().startswith(broker_lookup.READ)
            else 0.3
        )
        if not self._lock.enter_context(self.directory.control(holder, wait=timeout)):
            self._lock.close()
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
            self._lock.close()
            raise
        self.ours = True
        if self._credentials is None:
            self._endpoint = self._broker.endpoint
        self.directory.save_endpoint(self.endpoint)
        return True

    async def start_or_join(self, holder: str, *, host: str = "", port: int = 0) -> None:
        """Start the local NATS broker, or use it if another process on this machine already runs it."""
        assert self.directory is not None
        deadline = time.monotonic() + _JOIN_TIMEOUT
        while not self.own(holder, host=host, port=port):
            endpoint = self.directory.endpoint()
            if endpoint is not None:
                with contextlib.suppress(ControlPlaneUnreachable):
                    bus = await Bus.connect(endpoint, source="launcher-look", timeout=1.0)
                    await bus.close()
                    self._endpoint = endpoint
                    return
            if time.monotonic() > deadline:
                raise ControlPlaneUnreachable(
                    f"the broker of {self.directory.path} (run by {self.directory.holder()}) is not responding",
                    hint="try again, or stop that process",
                )
            await asyncio.sleep(0.05)

    # ---------------------------------------------------------------------------------------------------- services

    async def serve(self, bus: Bus) -> None:
        """Start the control plane services. If another process runs the broker, start only the unresponsive ones."""
        if self._is_guest:
            return
        responding = set() if self.ours else await self._ping_services(bus)
        for name in self._names:
            if name not in responding:
                await self._start(name)

    @property
    def _is_guest(self) -> bool:
        """Whether another launcher hosts the rendezvous, and therefore runs the broker and all services."""
        return self._credentials is not None and not self.ours

    @property
    def _may_serve(self) -> bool:
        return not self.endpoint.key or read_key(self.endpoint.key).role == "service"

    async def _start(self, name: str) -> None:
        if self._supervisor.is_supervised(name):
            return
        state = self._services[name]
        if not self._may_serve:
            state.last_reply = math.inf  # Do not warn again until the service has replied.
            self._notify(f"the {name} service is not responding, and this node's credentials may not start it", True)
            return
        state.ours, state.has_replied, state.last_reply = True, False, time.monotonic()
        env = {child_process_env.ENDPOINT: child_process_env.to_env(self.endpoint), _TRACES: str(self._logs.traces)}
        if isinstance(self.directory, JobDirectory):  # The job's own broker serves no other jobs.
            env[JOB] = self.directory.name
        if name == "monitor":
            await asyncio.wrap_future(state_files.writer.call(self._remove_dashboard_files))
            env[MONITOR_PORT_FILE] = str(self._dashboard_port_file)
            env[_TOKEN_FILE] = str(self._logs.path / TOKEN_FILE)
            env["REKNIT_HOME"] = str(self._logs.home)  # The monitor reads the workers' log files from there.
        kind, _, env[INSTANCE] = name.partition("-")
        await self._supervisor.start(module(name, f"reknit.services.{kind}", env, self._logs.logs / f"{name}.log"))

    def _remove_dashboard_files(self) -> None:
        self._dashboard_port_file.unlink(missing_ok=True)
        if isinstance(self.directory, JobDirectory):
            # A page that stayed open has sent the previous token to any process that took over the port.
            (self._logs.path / TOKEN_FILE).unlink(missing_ok=True)

    async def _ping_services(self, bus: Bus) -> set[str]:
        return await ping_all(bus, {name: (name, PING) for name in self._names}, _PING_TIMEOUT)

    async def wait_for_services(self, bus: Bus, within: float) -> list[str]:
        """Wait up to `within` seconds for all services to reply. Return the names of those that did not."""
        deadline = time.monotonic() + within
        missing = list(self._names)
        while missing and time.monotonic() < deadline:
            responding = await self._ping_services(bus)
            missing = [name for name in self._names if name not in responding]
        return missing

    # ------------------------------------------------------------------------------------------------------- watch

    async def watch(self, bus: Bus, on_broker_restart: Callable[[], None]) -> None:
        """Restart the broker and the services whenever they fail, until the task is canceled.

        `on_broker_restart` is called each time a new broker process starts.
        """
        async with Tasks() as tasks:
            if self.endpoint.key:
                tasks.start(self._reload_certificates())
            await self._supervise(bus, on_broker_restart)

    async def _reload_certificates(self) -> None:
        while True:
            await asyncio.sleep(PING_INTERVAL)
            if self._broker is None:
                continue
            try:
                await asyncio.wrap_future(state_files.writer.call(self._broker.reload))
            except (ReknitError, OSError) as error:
                self._notify(f"failed to reload the broker's certificates: {error}", True)
                await asyncio.sleep(_MAX_RETRY_PAUSE)

    async def _supervise(self, bus: Bus, on_broker_restart: Callable[[], None]) -> None:
        pinged_at = time.monotonic()
        known_pid = self._broker_pid
        checked_at = pinged_at
        pause = 0.1
        disconnected = asyncio.Event()  # The exit of the broker breaks the connection.
        bus.on_disconnect.append(disconnected.set)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PING_INTERVAL if bus.connected else 0.25):
                    await disconnected.wait()
            disconnected.clear()
            if self._supervisor.stopping():
                return
            try:
                if time.monotonic() - checked_at >= PING_INTERVAL:
                    checked_at = time.monotonic()
                    await self._check_storage()
                if await self._watch_broker(bus):
                    # The services exited together with the launcher that ran the broker.
                    await self.serve(bus)
                if self._broker_pid != known_pid:
                    known_pid = self._broker_pid
                    on_broker_restart()
                pause = 0.1
            except (ReknitError, OSError) as error:
                self._notify(f"failed to restart the broker: {error}", True)
                await asyncio.sleep(pause)
                pause = min(_MAX_RETRY_PAUSE, pause * 2)
            are_healthy = all(
                one.ours and one.has_replied and one.last_reply > pinged_at for one in self._services.values()
            )
            interval = _HEALTHY_PING_INTERVAL if are_healthy else PING_INTERVAL
            if time.monotonic() - pinged_at >= interval and bus.connected and not self._is_guest:
                pinged_at = time.monotonic()
                await self._watch_services(bus)

    async def _watch_broker(self, bus: Bus) -> bool:
        """Restart the broker if it has exited. Return True if this launcher took over from one that ran it before."""
        if self.directory is None:
            return False
        if self.ours and self._broker is not None:
            if not self._broker.alive:
                self._notify("the broker exited; restarting it while training continues", True)
                broker_lookup.wait_for_store(self.directory.store)
                self._broker.start()
            return False
        directory = self.directory
        if directory.name == "up" or bus.connected:
            return False
        is_controlled = await asyncio.wrap_future(state_files.writer.call(lambda: directory.controlled))
        if is_controlled or not self.own("run", wait_for_reader=False):
            return False
        self._notify("the launcher that ran the broker has exited; this launcher now runs it", False)
        return True

    async def _check_storage(self) -> None:
        """Maintain the local broker's storage, restart the broker after a failed write, and report each change once."""
        broker = self._broker
        if broker is None:
            return
        broker.storage.maintain()
        copy_error = broker.storage.copy_error
        if copy_error is not None and self._copy_error is None:
            self._notify(f"failed to copy events to {broker.store}: {copy_error}; retrying while the job runs", True)
        self._copy_error = copy_error
        failure = await asyncio.wrap_future(self._storage_checker.call(broker.check_storage))
        if failure is None:
            self.storage_problem = None
        elif failure.has_space:
            broker.stop()
            broker.start()
            self._notify(f"restarted the broker, which has space again after a failed write to {failure.cause}", True)
        elif self.storage_problem is None:
            self.storage_problem = f"the broker cannot store events in {failure.cause}"
            self._notify(f"{self.storage_problem}; free some space, or the job cannot recover from a failure", True)

    async def _watch_services(self, bus: Bus) -> None:
        responding = await self._ping_services(bus)
        now = time.monotonic()
        if not bus.connected:
            responding = set(
                self._names
            )  # Without a broker connection, missing replies do not mean that services failed.
        for name, state in self._services.items():
            state.missed_pings = 0 if name in responding else state.missed_pings + 1
            if name in responding:
                state.last_reply, state.has_replied = now, True
            elif not state.ours and now - state.last_reply >= EXTERNAL_SERVICE_TIMEOUT:
                if self._may_serve:
                    elapsed = f"{now - state.last_reply:.0f} s"
                    self._notify(f"the {name} service has not responded for {elapsed}; starting a local instance", True)
                await self._start(name)
            elif (
                state.ours
                and state.has_replied
                and state.missed_pings >= MAX_MISSED_PINGS
                and self._supervisor.pid(name)
            ):
                self._notify(f"the {name} service is not responding; restarting it", True)
                state.last_reply, state.has_replied = now, False
                self._supervisor.signal(name, signal.SIGKILL)

    # --------------------------------------------------------------------------------------------------------- end

    def stop(self) -> None:
        """Stop the broker gracefully and release the lock on its data directory."""
        try:
            BackgroundWriter("broker-stop").call(self._stop).result(_STOP_TIMEOUT)
        except TimeoutError:
            self._notify(f"failed to stop the broker: the state directory {self._logs.home} is not responding", True)

    def _stop(self) -> None:
        if self._broker is not None and (warning := self._broker.stop()):
            self._notify(warning, True)
        self._lock.close()

    def kill(self) -> None:
        """Kill the broker immediately."""
        if self._broker is not None:
            self._broker.kill()


def read_dashboard_message(directory: ControlDirectory, endpoint: Endpoint | None) -> tuple[str, bool]:
    """Return a message with the dashboard's URL or error, and whether the dashboard is available.

    The message is empty until the monitor service has started.
    """
    try:
        content = (directory.path / DASHBOARD_PORT_FILE).read_text().strip()
    except OSError:
        return "", False
    if not content.isdecimal():
        return f"dashboard unavailable: {content}", False
    url = with_token(
        f"http://{join(loopback(), int(content))}/",
        read_token(directory.path / TOKEN_FILE),
        on_terminal=output.is_terminal(sys.stderr),
        secured=endpoint is None or bool(endpoint.key),
    )
    return f"dashboard: {url}", True
