"""Starts, supervises and stops the broker and services of `reknit up`, which serve any number of jobs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time

import msgspec

from reknit.bus.bus import Bus
from reknit.config.home import ControlFolder, Home, Mark, write_private
from reknit.config.settings import ControlSettings, Settings
from reknit.runtime.errors import ControlPlaneUnreachable, ReknitError, Unauthorized, UsageError
from reknit.runtime.non_utf8_text import from_json, to_json
from reknit.runtime.telemetry import environment

from . import broker_lookup, output, process_supervisor
from .control_plane import PAGE_FILE, SERVICES, STANDBY, ControlPlane, page_of
from .local_addresses import check_host

READY = 30.0  # seconds until all services must answer
PID_FILE = "up.json"


class UpFile(msgspec.Struct, frozen=True, kw_only=True):
    """Content of up.json: what `reknit down` ends."""

    supervisor: Mark
    children: tuple[Mark, ...] = ()


def read_up(folder: ControlFolder) -> UpFile | None:
    """Read up.json, None if there is none."""
    try:
        return from_json((folder.path / PID_FILE).read_bytes(), UpFile)
    except (OSError, ValueError):
        return None


def start(settings: Settings, *, foreground: bool) -> int:
    """Start the broker and the services unless they are running. Return the exit code."""
    folder = Home.at(settings.control.home).up
    if settings.node.host:
        check_host(settings.node.host)
    if Home(folder.home).secure.exists():
        os.umask(0o077)
    folder.make()
    if folder.controlled:
        endpoint = folder.endpoint()
        output.note(f"up already: {endpoint.url if endpoint else folder.holder()}")
        return 0
    if told := environment.trouble(os.environ):
        output.note(told)
    if foreground:
        return asyncio.run(_Supervisor(folder, settings.node.host, settings.control).run())
    return _background(folder, settings.node.host, settings.control)


def _background(folder: ControlFolder, host: str, wanted: ControlSettings) -> int:
    command = [sys.executable, "-P", "-m", "reknit.cli", "up", "--foreground"]
    command += ["--host", host] if host else []
    command += ["--port", str(wanted.port)] if wanted.port else []
    command += ["--standby"] if wanted.standby else ["--no-standby"]
    folder.endpoint_file.unlink(missing_ok=True)
    log = folder.logs / "up.log"
    with log.open("ab") as out:
        start = out.tell()
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            cwd=folder.path,
            start_new_session=True,
            env={**os.environ, "REKNIT_HOME": str(folder.path.parent)},
        )
    deadline = time.monotonic() + READY
    while time.monotonic() < deadline:
        found = read_up(folder)
        if found is not None and found.supervisor.pid == process.pid:
            endpoint = folder.endpoint()
            kept = (*SERVICES, STANDBY) if wanted.standby else SERVICES
            output.note(f"up: broker {endpoint.url if endpoint else '?'}, {', '.join(kept)}")
            page, available = page_of(folder)
            if page:
                (output.note if available else output.warn)(page)
            return 0
        if process.poll() is not None:
            said = log.read_bytes()[start:].decode(errors="replace").strip()
            code = process.returncode
            causes = {kind.exit_code: kind for kind in (UsageError, Unauthorized)}
            raise causes.get(code, ControlPlaneUnreachable)(f"it did not come up:\n{said[-2000:]}", hint=f"log: {log}")
        time.sleep(0.05)
    os.killpg(process.pid, signal.SIGTERM)
    raise ControlPlaneUnreachable(f"it did not come up within {READY:g} s", hint=f"log: {log}")


class _Supervisor:
    """Keeps the broker and the services until a signal comes."""

    def __init__(self, folder: ControlFolder, host: str, wanted: ControlSettings) -> None:
        self._folder = folder
        self._host, self._port = host, wanted.port
        self._keeper = process_supervisor.ProcessSupervisor(self._noticed)
        self._plane = ControlPlane(
            folder, folder, self._keeper, lambda text, _warning: output.note(text), standby=wanted.standby
        )
        self._code = 0
        self._up = False
        self._stop = asyncio.Event()

    async def run(self) -> int:
        """Run until SIGINT or SIGTERM."""
        process_supervisor.stand_over(self._signalled)
        bus = None
        try:
            if not self._plane.own("up", host=self._host, port=self._port):
                raise UsageError(f"another process keeps the broker already: {self._folder.holder()}")
            bus = await Bus.connect(self._plane.endpoint, source="up")
            await self._plane.serve(bus)
            missing = await self._ready(bus)
            if missing and not self._stop.is_set():
                raise ControlPlaneUnreachable(
                    f"these services do not answer: {', '.join(missing)}", hint=f"logs: {self._folder.logs}"
                )
            self._up = True
            self._note()
            watch = asyncio.create_task(self._plane.watch(bus, self._note))
            await self._stop.wait()
            watch.cancel()
        finally:
            if bus is not None:
                with contextlib.suppress(ReknitError):
                    await bus.close()
            await self._keeper.stop(5.0)
            self._plane.stop()
            for name in (PID_FILE, self._folder.endpoint_file.name, PAGE_FILE):
                (self._folder.path / name).unlink(missing_ok=True)
            process_supervisor.sweep()
        return self._code

    async def _ready(self, bus: Bus) -> list[str]:
        answers = asyncio.create_task(self._plane.all_answer(bus, READY - 5.0))
        stopped = asyncio.create_task(self._stop.wait())
        await asyncio.wait({answers, stopped}, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if answers.done():
            return answers.result()
        answers.cancel()
        return []

    def _signalled(self, number: int) -> None:
        if self._stop.is_set():
            self._keeper.kill()
            self._plane.kill()
        self._code = 0 if number == signal.SIGTERM else 128 + number
        self._stop.set()

    def _noticed(self, notice: process_supervisor.Notice) -> None:
        if notice.what != "started":
            output.note(str(notice))
        elif self._up:
            self._note()

    def _note(self) -> None:
        file = UpFile(supervisor=Mark.of(os.getpid(), "up"), children=(*self._plane.marks, *self._keeper.marks))
        write_private(self._folder.path / PID_FILE, to_json(file, indent=2))


def stop(home: Home, within: float) -> int:
    """Stop the broker and the services, and kill any that run after ``within`` seconds. Return the exit code."""
    folder = home.up
    found = read_up(folder)
    if found is None and not folder.controlled:
        _clean(folder)
        own = [job.name for job in home.jobs() if job.controlled]
        more = f" ({', '.join(own)}: with a broker of their own; reknit stop --job NAME ends a job)" if own else ""
        output.note(f"nothing to end: `reknit up` is not running here{more}")
        return 0
    using = [job.name for job in home.jobs() if _uses(home, job.name)]
    if using:
        output.warn(
            f"{', '.join(using)} still use{'s' if len(using) == 1 else ''} this broker: workers train on, "
            "but no change of the world can be decided until `reknit up` runs again"
        )
    marks = [] if found is None else [found.supervisor, *found.children]
    holder = _holder(folder)
    if holder is not None:
        marks.insert(0, holder)
    left = _end(marks, within)
    _clean(folder)
    if left:
        raise ReknitError(f"could not be ended: {', '.join(f'{m.what} (pid {m.pid})' for m in left)}")
    output.note("down: the broker and the services of `reknit up` have ended")
    return 0


def _uses(home: Home, job: str) -> bool:
    folder = home.job(job)
    return broker_lookup.folder_of(home, folder) == home.up and bool(folder.claimed())


def _holder(folder: ControlFolder) -> Mark | None:
    """A supervisor that is only just coming up has not written its file yet, but holds the lock."""
    if not folder.controlled:
        return None
    what, _, pid = folder.holder().partition(" ")
    return Mark.of(int(pid), what) if what == "up" and pid.isdigit() else None


def _end(marks: list[Mark], within: float) -> list[Mark]:
    """End the first one politely, it ends the others; what lives after that is killed. Returns what would not die."""
    for mark in marks[:1]:
        _signal(mark, signal.SIGTERM)
    _wait(marks, within)
    for mark in marks:
        _signal(mark, signal.SIGKILL)
    return _wait(marks, 3.0)


def _signal(mark: Mark, number: int) -> None:
    if not mark.alive:
        return
    try:
        os.kill(mark.pid, number)
    except ProcessLookupError:
        pass
    except PermissionError as error:
        raise ReknitError(f"{mark.what} (pid {mark.pid}) belongs to another user") from error


def _wait(marks: list[Mark], within: float) -> list[Mark]:
    deadline = time.monotonic() + within
    while (left := [mark for mark in marks if mark.alive]) and time.monotonic() < deadline:
        time.sleep(0.02)
    return left


def _clean(folder: ControlFolder) -> None:
    for name in (PID_FILE, folder.endpoint_file.name, PAGE_FILE):
        (folder.path / name).unlink(missing_ok=True)
