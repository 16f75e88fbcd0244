"""Starts, supervises and stops the control plane of `reknit up`, which serves many jobs."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time

import msgspec

from reknit import telemetry
from reknit._utils import output, state_files
from reknit._utils.background_tasks import Tasks
from reknit._utils.backoff import polls
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError, Unauthorized, UsageError
from reknit._utils.formats import FIRST_FORMAT, read_if_valid
from reknit._utils.non_utf8_text import to_json
from reknit._utils.processes import kill_descendants
from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory, Home, ProcessId, write_private
from reknit.config.settings import Settings
from reknit.events import AnyHeartbeat, ServerHeartbeat

from . import process_supervisor
from .broker_lookup import connected, store_directory
from .control_plane import DASHBOARD_PORT_FILE, ControlPlane, read_dashboard_message
from .local_addresses import check_host
from .service_health import SERVICES, check_job_versions, ping_services

UP_FILE = "up.json"

_STARTUP_TIMEOUT = 30.0
_SERVICE_STARTUP_TIMEOUT = 25.0  # This expires first, so that the error names the services.
_SERVICE_STOP_TIMEOUT = 5.0
_STOP_TIMEOUT = 15.0  # Seconds until `reknit down` kills the remaining processes.
_KILL_TIMEOUT = 3.0
_HEARTBEAT_WINDOW = 1.0  # Nodes send at least two heartbeats per second.


class UpFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of up.json, which lists the processes for `reknit down` to stop."""

    supervisor: ProcessId
    children: tuple[ProcessId, ...] = ()
    format: int = FIRST_FORMAT


def read_up_file(directory: ControlDirectory) -> UpFile | None:
    """Read up.json, or return None if the file is missing or invalid."""
    return read_if_valid(directory.path / UP_FILE, UpFile)


def start(settings: Settings, *, foreground: bool) -> int:
    """Start the broker and the services unless they are running. Return the exit code."""
    home = settings.home
    directory = home.up
    host = settings.node.host
    if host:
        check_host(host)
    if home.secure.exists():
        os.umask(0o077)
    directory.make()

    if directory.is_broker_locked:
        endpoint = directory.endpoint()
        location = endpoint.url if endpoint else directory.holder()
        output.note(f"`reknit up` is already running: {location}")
        return 0
    if warning := telemetry.configuration_warning(os.environ):
        output.note(warning)
    if foreground:
        return asyncio.run(_supervise(directory, host, settings.control.port))

    _start_in_background(directory, host, settings.control.port)
    endpoint = directory.endpoint()
    url = endpoint.url if endpoint else "?"
    output.note(f"started the broker at {url} and the services {', '.join(SERVICES)}")
    if dashboard := read_dashboard_message(directory):
        report = output.note if dashboard.is_available else output.warn
        report(dashboard.text)
    return 0


def _start_in_background(directory: ControlDirectory, host: str, port: int) -> None:
    """Run `reknit up --foreground` in a new session, and wait until it has written up.json."""
    command = [sys.executable, "-P", "-m", "reknit.cli", "up", "--foreground", f"--port={port}"]
    if host:
        command.append(f"--host={host}")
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
            env={**os.environ, "REKNIT_HOME": str(directory.home)},
        )

    for _ in polls(_STARTUP_TIMEOUT, 0.05):
        up_file = read_up_file(directory)
        if up_file and up_file.supervisor.pid == process.pid:
            return
        if process.poll() is not None:
            log_text = log.read_bytes()[log_offset:].decode(errors="replace").strip()
            error_types = {kind.exit_code: kind for kind in (UsageError, Unauthorized)}
            error_type = error_types.get(process.returncode, ControlPlaneUnreachable)
            raise error_type(
                f"failed to start the control plane:\n{log_text[-2000:]}", hint=f"log: {log}"
            )
    os.killpg(process.pid, signal.SIGTERM)
    raise ControlPlaneUnreachable(
        f"the control plane did not start within {_STARTUP_TIMEOUT:g} s", hint=f"log: {log}"
    )


async def _supervise(directory: ControlDirectory, host: str, port: int) -> int:
    """Run the control plane until a signal, and return the exit code."""
    signals: list[int] = []
    stop_requested = asyncio.Event()
    has_started = False

    def on_signal(number: int) -> None:
        if signals and number == signal.SIGINT:
            services.kill()
            plane.kill()
        signals.append(number)
        stop_requested.set()

    def on_change(notice: process_supervisor.Notice) -> None:
        if notice.kind != "started":
            _note(str(notice))
        elif has_started:  # up.json is also the sign of a successful start.
            record_processes()

    def record_processes() -> None:
        children = plane.process_ids + services.process_ids
        state_files.writer.submit(lambda: _write_up_file(directory, children))

    services = process_supervisor.ProcessSupervisor(on_change)
    plane = ControlPlane(directory, services, _note)
    process_supervisor.become_supervisor(on_signal)
    try:
        if not plane.try_start_broker("up", host, port):
            raise UsageError(f"another process already runs the broker: {directory.holder()}")
        async with connected(plane.endpoint, "up", timeout=10.0) as bus, Tasks() as tasks:
            await check_job_versions(bus)
            await plane.serve()
            await _wait_for_services(bus, directory, stop_requested)
            has_started = True
            record_processes()
            tasks.start(plane.watch(bus, record_processes))
            await stop_requested.wait()
    finally:
        await services.stop(_SERVICE_STOP_TIMEOUT)
        plane.stop()
        state_files.writer.flush(state_files.FLUSH_TIMEOUT)
        if plane.hosts_broker:  # Otherwise, the files belong to another `reknit up`.
            _remove_runtime_files(directory)
        kill_descendants()
    return 128 + signal.SIGINT if signal.SIGINT in signals else 0


async def _wait_for_services(
    bus: Bus, directory: ControlDirectory, stop_requested: asyncio.Event
) -> None:
    deadline = time.monotonic() + _SERVICE_STARTUP_TIMEOUT
    while not stop_requested.is_set():
        replies = await ping_services(bus)
        missing = [name for name in SERVICES if not replies[name]]
        if not missing:
            return
        if time.monotonic() > deadline:
            raise ControlPlaneUnreachable(
                f"these services did not respond: {', '.join(missing)}",
                hint=f"logs: {directory.logs}",
            )


def _write_up_file(directory: ControlDirectory, children: tuple[ProcessId, ...]) -> None:
    file = UpFile(supervisor=ProcessId.of(os.getpid(), "up"), children=children)
    try:
        write_private(directory.path / UP_FILE, to_json(file, indent=2))
    except UsageError as error:
        output.warn(str(error))


def _note(text: str, *, warning: bool = False) -> None:  # noqa: ARG001 - a log has no colors
    """Print a message on a thread, because stderr is usually in the state directory."""
    state_files.writer.offer(lambda: output.note(text))


def stop(home: Home, *, force: bool) -> int:
    """Stop the processes of `reknit up`, unless jobs use them and `force` is not set."""
    directory = home.up
    up_file = read_up_file(directory)
    is_locked = directory.is_broker_locked
    if up_file is None and not is_locked:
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

    if is_locked and (jobs := _running_jobs(home)):
        problem = f"this broker is still used by {', '.join(sorted(jobs))}"
        if not force:
            raise UsageError(
                problem,
                hint="stop each job with `reknit stop --job NAME`, or add --force to let the jobs "
                "train without a broker",
            )
        output.warn(
            f"{problem}: training continues, but the membership cannot change until `reknit up` "
            "runs again"
        )

    supervisors = {up_file.supervisor} if up_file else set()
    # The lock identifies a supervisor that is still starting.
    command, _, pid = directory.holder().partition(" ")
    if directory.is_broker_locked and command == "up" and pid.isdigit():
        supervisors.add(ProcessId.of(int(pid), command))
    processes = supervisors.union(up_file.children if up_file else ())
    _signal(supervisors, signal.SIGTERM)
    _signal(_survivors(processes, _STOP_TIMEOUT), signal.SIGKILL)
    survivors = _survivors(processes, _KILL_TIMEOUT)
    _remove_runtime_files(directory)
    if survivors:
        names = ", ".join(f"{process.what} (pid {process.pid})" for process in survivors)
        raise ReknitError(f"failed to stop {names}")
    output.note("stopped the broker and the services of `reknit up`")
    return 0


def _running_jobs(home: Home) -> set[str]:
    """Return the jobs that use the broker of `reknit up`, on this machine or on others."""
    jobs = {
        job.name for job in home.jobs() if store_directory(home, job) == home.up and job.claimed()
    }

    def on_heartbeat(job: str, heartbeat: AnyHeartbeat) -> None:
        if not isinstance(heartbeat, ServerHeartbeat):  # Servers can outlive the job's nodes.
            jobs.add(job)

    async def receive_heartbeats(endpoint: Endpoint) -> None:
        async with connected(endpoint, "down", timeout=2.0) as bus:
            await bus.subscribe_heartbeats(on_heartbeat)
            await asyncio.sleep(_HEARTBEAT_WINDOW)

    if endpoint := home.up.endpoint():
        try:
            asyncio.run(receive_heartbeats(endpoint))
        except ReknitError as error:
            # It must remain possible to stop a broker that does not respond.
            output.warn(f"failed to check for jobs on other machines: {error}")
    return jobs


def _signal(processes: set[ProcessId], number: int) -> None:
    for process in processes:
        try:
            if process.alive:
                os.kill(process.pid, number)
        except ProcessLookupError:
            pass
        except PermissionError as error:
            raise ReknitError(
                f"{process.what} (pid {process.pid}) belongs to another user"
            ) from error


def _survivors(processes: set[ProcessId], timeout: float) -> set[ProcessId]:
    for _ in polls(timeout, 0.02):
        processes = {process for process in processes if process.alive}
        if not processes:
            break
    return processes


def _remove_runtime_files(directory: ControlDirectory) -> None:
    for name in (UP_FILE, directory.endpoint_file.name, DASHBOARD_PORT_FILE):
        (directory.path / name).unlink(missing_ok=True)
