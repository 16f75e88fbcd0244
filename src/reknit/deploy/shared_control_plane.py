"""Starts, supervises and stops the control plane of `reknit up`, which serves many jobs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time

import msgspec

from reknit._utils import output, state_files
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized, UsageError
from reknit._utils.non_utf8_text import from_json, to_json
from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, Home, ProcessId, write_private
from reknit.config.settings import ControlSettings, Settings
from reknit.events import AnyHeartbeat, ServerHeartbeat
from reknit.telemetry import environment

from . import broker_lookup, process_supervisor
from .control_plane import ControlPlane
from .dashboard_reader import DASHBOARD_PORT_FILE, read_dashboard_message
from .hosted_broker import BrokerAddress
from .local_addresses import check_host
from .service_health import SERVICES, wait_for_services

_STARTUP_TIMEOUT = 30.0  # Seconds for all services to start replying.
# Seconds to wait for the heartbeats of running jobs. Nodes send at least two per second.
_HEARTBEAT_WINDOW = 1.0
_SERVICE_STOP_TIMEOUT = 5.0  # Seconds for the services to stop gracefully.
_STOP_TIMEOUT = 15.0  # Seconds until `reknit down` kills the remaining processes.
_KILL_TIMEOUT = 3.0  # Seconds for processes to exit after SIGKILL.
UP_FILE = "up.json"


class UpFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of up.json, which lists the processes for `reknit down` to stop."""

    supervisor: ProcessId
    children: tuple[ProcessId, ...] = ()


def read_up_file(directory: ControlDirectory) -> UpFile | None:
    """Read up.json, or return None if the file is missing or invalid."""
    try:
        return from_json((directory.path / UP_FILE).read_bytes(), UpFile)
    except (OSError, ValueError):
        return None


def start(settings: Settings, *, foreground: bool) -> int:
    """Start the broker and the services unless they are running. Return the exit code."""
    directory = Home.at(settings.control.home).up
    if settings.node.host:
        check_host(settings.node.host)
    if Home(directory.home).secure.exists():
        os.umask(0o077)
    directory.make()

    if directory.is_broker_locked:
        endpoint = directory.endpoint()
        location = endpoint.url if endpoint else directory.holder()
        output.note(f"`reknit up` is already running: {location}")
        return 0
    if warning := environment.configuration_warning(os.environ):
        output.note(warning)
    if foreground:
        return asyncio.run(_Supervisor(directory, settings.node.host, settings.control).run())
    return _start_in_background(directory, settings.node.host, settings.control)


def _start_in_background(
    directory: ControlDirectory, host: str, control_settings: ControlSettings
) -> int:
    """Run `reknit up --foreground` in a new session, and wait until it has written up.json."""
    command = [sys.executable, "-P", "-m", "reknit.cli", "up", "--foreground"]
    if host:
        command += ["--host", host]
    if control_settings.port:
        command += ["--port", str(control_settings.port)]

    directory.endpoint_file.unlink(missing_ok=True)
    log = directory.logs / "up.log"
    with log.open("ab") as log_file:
        log_offset = log_file.tell()
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            cwd=directory.path,
            start_new_session=True,
            env={**os.environ, "REKNIT_HOME": str(directory.path.parent)},
        )

    deadline = time.monotonic() + _STARTUP_TIMEOUT
    while time.monotonic() < deadline:
        up_file = read_up_file(directory)
        if up_file is not None and up_file.supervisor.pid == process.pid:
            _announce_start(directory)
            return 0
        if process.poll() is not None:
            log_text = log.read_bytes()[log_offset:].decode(errors="replace").strip()
            error_types = {kind.exit_code: kind for kind in (UsageError, Unauthorized)}
            error_type = error_types.get(process.returncode, ControlPlaneUnreachable)
            raise error_type(
                f"failed to start the control plane:\n{log_text[-2000:]}", hint=f"log: {log}"
            )
        time.sleep(0.05)
    os.killpg(process.pid, signal.SIGTERM)
    raise ControlPlaneUnreachable(
        f"the control plane did not start within {_STARTUP_TIMEOUT:g} s", hint=f"log: {log}"
    )


def _announce_start(directory: ControlDirectory) -> None:
    endpoint = directory.endpoint()
    url = endpoint.url if endpoint else "?"
    output.note(f"started the broker at {url} and the services {', '.join(SERVICES)}")

    dashboard = read_dashboard_message(directory, endpoint)
    if dashboard is None:
        return
    if dashboard.is_available:
        output.note(dashboard.text)
    else:
        output.warn(dashboard.text)


class _Supervisor:
    """Runs the broker and the services of `reknit up` until SIGINT or SIGTERM.

    up.json is first written after the wait for the services, because `_start_in_background` takes
    it as the sign of a successful start. It is rewritten whenever a process restarts. The first
    signal stops the processes gracefully, and a second one kills them.
    """

    def __init__(
        self, directory: ControlDirectory, host: str, control_settings: ControlSettings
    ) -> None:
        self._directory = directory
        self._host = host
        self._port = control_settings.port
        self._services = process_supervisor.ProcessSupervisor(self._on_process_change)
        self._plane = ControlPlane(
            directory, logs=directory, supervisor=self._services, notify=self._note
        )
        self._exit_code = 0
        self._has_started = False
        self._stop = asyncio.Event()

    async def run(self) -> int:
        """Supervise the control plane until SIGINT or SIGTERM, and return the exit code."""
        process_supervisor.become_supervisor(self._on_signal)
        bus = None
        try:
            if not self._plane.try_start_broker("up", BrokerAddress(self._host, self._port)):
                raise UsageError(
                    f"another process already runs the broker: {self._directory.holder()}"
                )
            bus = await Bus.connect(self._plane.endpoint, source="up")
            await self._plane.serve()
            missing = await self._wait_for_services(bus)
            if missing and not self._stop.is_set():
                raise ControlPlaneUnreachable(
                    f"these services did not respond: {', '.join(missing)}",
                    hint=f"logs: {self._directory.logs}",
                )

            self._has_started = True
            self._record_processes()
            watch = asyncio.create_task(self._plane.watch(bus, self._record_processes))
            await self._stop.wait()
            watch.cancel()
        finally:
            if bus is not None:
                with contextlib.suppress(ReknitError):
                    await bus.close()
            await self._services.stop(_SERVICE_STOP_TIMEOUT)
            self._plane.stop()
            state_files.writer.flush(state_files.FLUSH_TIMEOUT)
            if self._plane.hosts_broker:  # Otherwise, the files belong to another `reknit up`.
                _remove_runtime_files(self._directory)
            process_supervisor.kill_descendants()
        return self._exit_code

    async def _wait_for_services(self, bus: Bus) -> list[str]:
        """Return the services that do not reply in time, or an empty list after a stop signal."""
        # Time out before `_start_in_background` does, so that it can report the missing services.
        replies = asyncio.create_task(wait_for_services(bus, _STARTUP_TIMEOUT - 5.0))
        stopped = asyncio.create_task(self._stop.wait())
        await asyncio.wait({replies, stopped}, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if replies.done():
            return replies.result()
        replies.cancel()
        return []

    def _on_signal(self, number: int) -> None:
        if self._stop.is_set():
            if number != signal.SIGINT:
                return
            self._services.kill()
            self._plane.kill()
        self._exit_code = 0 if number == signal.SIGTERM else 128 + number
        self._stop.set()

    def _on_process_change(self, notice: process_supervisor.Notice) -> None:
        if notice.kind != "started":
            self._note(str(notice))
        elif self._has_started:
            self._record_processes()

    def _record_processes(self) -> None:
        file = UpFile(
            supervisor=ProcessId.of(os.getpid(), "up"),
            children=(*self._plane.process_ids, *self._services.process_ids),
        )
        state_files.writer.submit(lambda: self._write_up_file(file))

    def _write_up_file(self, file: UpFile) -> None:
        try:
            write_private(self._directory.path / UP_FILE, to_json(file, indent=2))
        except UsageError as error:
            output.warn(str(error))

    def _note(self, text: str, *, warning: bool = False) -> None:
        """Print a message in the background, because stderr is usually in the state directory."""
        del warning  # A log file has no colors.
        state_files.writer.offer(lambda: output.note(text))


def stop(home: Home, *, force: bool) -> int:
    """Stop the broker and services of `reknit up`, and return the exit code.

    Raises:
        UsageError: If jobs are running on the broker and ``force`` is not set.
    """
    directory = home.up
    up_file = read_up_file(directory)
    if up_file is None and not directory.is_broker_locked:
        _remove_runtime_files(directory)
        message = "nothing to stop: `reknit up` is not running on this machine"
        embedded = [job.name for job in home.jobs() if job.is_broker_locked]
        if embedded:
            message += (
                f" (jobs with their own broker: {', '.join(embedded)}; stop them with "
                "`reknit stop --job NAME`)"
            )
        output.note(message)
        return 0

    jobs = _running_jobs(home) if directory.is_broker_locked else []
    if jobs and not force:
        raise UsageError(
            f"this broker is still used by {', '.join(jobs)}",
            hint=(
                "stop each job with `reknit stop --job NAME`, or add --force to let the jobs "
                "train without a broker"
            ),
        )
    if jobs:
        output.warn(
            f"this broker is still used by {', '.join(jobs)}: training continues, but the "
            "membership cannot change until `reknit up` runs again"
        )

    processes = [] if up_file is None else [up_file.supervisor, *up_file.children]
    supervisor = _holder(directory)
    if supervisor is None and up_file is not None:
        supervisor = up_file.supervisor
    if supervisor is not None and supervisor not in processes:
        processes.insert(0, supervisor)
    survivors = _terminate(supervisor, processes)
    _remove_runtime_files(directory)
    if survivors:
        names = ", ".join(f"{process.what} (pid {process.pid})" for process in survivors)
        raise ReknitError(f"failed to stop {names}")
    output.note("stopped the broker and the services of `reknit up`")
    return 0


def _running_jobs(home: Home) -> list[str]:
    """Return the jobs that use the broker of `reknit up`, on this machine or on others."""
    jobs = {job.name for job in home.jobs() if _uses_shared_broker(home, job.name)}
    if (endpoint := home.up.endpoint()) is not None:
        try:
            jobs |= asyncio.run(_jobs_with_heartbeats(endpoint))
        except ReknitError as error:
            # It must remain possible to stop a broker that does not respond.
            output.warn(f"failed to check for jobs on other machines: {error}")
    return sorted(jobs)


async def _jobs_with_heartbeats(endpoint: Endpoint) -> set[str]:
    jobs: set[str] = set()

    def on_heartbeat(job: str, heartbeat: AnyHeartbeat) -> None:
        # Reduction servers can outlive the job's nodes.
        if not isinstance(heartbeat, ServerHeartbeat):
            jobs.add(job)

    bus = await Bus.connect(endpoint, source="down", timeout=2.0)
    try:
        await bus.subscribe_heartbeats(on_heartbeat)
        await asyncio.sleep(_HEARTBEAT_WINDOW)
    finally:
        await bus.close()
    return jobs


def _uses_shared_broker(home: Home, job: str) -> bool:
    directory = home.job(job)
    return broker_lookup.store_directory(home, directory) == home.up and bool(directory.claimed())


def _holder(directory: ControlDirectory) -> ProcessId | None:
    """Identify the `reknit up` process from its lock file, even while it is still starting."""
    if not directory.is_broker_locked:
        return None
    command, _, pid = directory.holder().partition(" ")
    if command != "up" or not pid.isdigit():
        return None
    return ProcessId.of(int(pid), command)


def _terminate(supervisor: ProcessId | None, processes: list[ProcessId]) -> list[ProcessId]:
    """Stop the processes of `reknit up`, and return those that could not be killed.

    The supervisor receives SIGTERM. After a timeout, the remaining `processes` are killed.
    """
    if supervisor is not None:
        _signal(supervisor, signal.SIGTERM)
    _wait(processes, _STOP_TIMEOUT)
    for process in processes:
        _signal(process, signal.SIGKILL)
    return _wait(processes, _KILL_TIMEOUT)


def _signal(process: ProcessId, number: int) -> None:
    if not process.alive:
        return
    try:
        os.kill(process.pid, number)
    except ProcessLookupError:
        pass
    except PermissionError as error:
        raise ReknitError(f"{process.what} (pid {process.pid}) belongs to another user") from error


def _wait(processes: list[ProcessId], timeout: float) -> list[ProcessId]:
    deadline = time.monotonic() + timeout
    while True:
        survivors = [process for process in processes if process.alive]
        if not survivors or time.monotonic() >= deadline:
            return survivors
        time.sleep(0.02)


def _remove_runtime_files(directory: ControlDirectory) -> None:
    for name in (UP_FILE, directory.endpoint_file.name, DASHBOARD_PORT_FILE):
        (directory.path / name).unlink(missing_ok=True)
