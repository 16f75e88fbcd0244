"""Processes that are kept alive: started, watched, started again with a growing pause, and all ended in the end.

`ProcessSupervisor.keep` starts and supervises a program, `stop` ends all programs gracefully, and `kill` ends them
immediately. Every child is a session of its own (Ctrl-C of the terminal reaches only us) and is killed by the
kernel when we die, however we die. `told` hears of every start and end.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Literal

import psutil

from reknit.config.home import Mark
from reknit.runtime.errors import ControlPlaneUnreachable
from reknit.runtime.non_utf8_text import BYTES
from reknit.runtime.prctl import adopt_orphans, mortal
from reknit.status.exit_status import signal_name

_TAIL = 4096
_CHUNK = 65536
USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)


@dataclasses.dataclass(frozen=True, slots=True)
class Program:
    """What to start."""

    name: str  # for people, unique within a keeper
    argv: tuple[str, ...]  # absolute program first
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)  # added to our own environment
    log: Path | None = None  # file that stdout and stderr are appended to; None: lines go to the keeper's `lines`
    pass_fds: tuple[int, ...] = ()  # File descriptors that the program inherits.
    unset: tuple[str, ...] = ()  # Environment variables that the program does not inherit.


def module(name: str, module_name: str, env: Mapping[str, str], log: Path | None = None) -> Program:
    """A Python module as a program.

    `-P`: the working directory is the user's; a `queue.py` that lies there must not become ours.
    """
    return Program(name, (sys.executable, "-P", "-m", module_name), env, log)


@dataclasses.dataclass(frozen=True, slots=True)
class Backoff:
    """How long to wait before a dead program is started again."""

    first: float = 0.1  # seconds before the second try; doubled each time
    most: float = 5.0  # seconds it grows to
    healthy: float = 10.0  # a program that lived so long starts counting anew
    give_up: int = 6  # deaths in a row, each younger than `healthy`, after which it is not started again

    def pause(self, deaths: int) -> float | None:
        """Seconds to wait after so many deaths in a row, None to give up."""
        if deaths >= self.give_up:
            return None
        return min(self.most, self.first * 2.0 ** (deaths - 1))


@dataclasses.dataclass(slots=True)
class Unreached:
    """Counts a program's ends because the control plane could not be reached, those in a row.

    Each takes as long as the program waits for a broker, so it looks healthy to a `Backoff`.
    """

    most: int = 3  # after so many the broker counts as gone for good
    times: int = 0

    def ended(self, code: int) -> bool:
        """Take in the program's exit code; True if the broker counts as gone for good."""
        self.times = self.times + 1 if code == ControlPlaneUnreachable.exit_code else 0
        return self.gone

    @property
    def gone(self) -> bool:
        """True if the broker counts as gone for good."""
        return self.times >= self.most


@dataclasses.dataclass(frozen=True, slots=True)
class Notice:
    """One change of a kept program."""

    name: str
    # `started`; `ended` (as it should); `died` and is started again after `pause` seconds; `given up`.
    what: Literal["started", "ended", "died", "given up"]
    pid: int = 0
    code: int = 0  # exit status, or minus the signal's number
    pause: float = 0.0
    tail: str = ""  # the last lines it wrote to its log

    def __str__(self) -> str:
        name = signal_name(self.code)
        how = f"killed by signal {-self.code} ({name})" if name else f"exit code {self.code}"
        if self.what == "started":
            return f"{self.name} started (pid {self.pid})"
        if self.what == "died":
            return f"{self.name} (pid {self.pid}) died: {how}; starting it again"
        if self.what == "given up":
            said = f": {self.tail}" if self.tail else ""
            return f"{self.name} dies again and again ({how}){said}"
        return f"{self.name} ended: {how}"


Told = Callable[[Notice], None]
Final = Callable[[int], Awaitable[bool]]
Lines = Callable[[str, bool, list[str]], None]
"""Called with (program's name, True if from stderr, lines without their ends)."""


def stand_over(signalled: Callable[[int], None]) -> None:
    """Let this process look after others to their end: hear SIGINT and SIGTERM, ignore SIGHUP, adopt their orphans."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, signalled, number)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    adopt_orphans()


class ProcessSupervisor:
    """Keeps programs alive until it is stopped."""

    def __init__(self, told: Told, lines: Lines | None = None, backoff: Backoff | None = None) -> None:
        self._stopping = False
        self._told = told
        self._lines = lines
        self._backoff = backoff or Backoff()
        self._tasks: dict[str, asyncio.Task[int]] = {}
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._marks: dict[str, Mark] = {}
        self._final: dict[str, Final | None] = {}

    async def keep(self, program: Program, final: Final | None = None) -> None:
        """Start a program and keep it alive; returns once its first process exists.

        `final` is asked with each exit code whether this was the program's proper end; else it is started again.
        """
        if self.stopping():
            return
        self._final[program.name] = final
        process = await self._spawn(program)
        self._tasks[program.name] = asyncio.create_task(self._watch(program, process), name=f"keep {program.name}")

    def stopping(self) -> bool:
        """True once `stop` (of all) or `kill` was called: nothing is started any more."""
        return self._stopping

    @property
    def marks(self) -> tuple[Mark, ...]:
        """The processes that run now."""
        return tuple(mark for name, mark in self._marks.items() if name in self._processes)

    def pid(self, name: str) -> int | None:
        """Process id of a program, None while it does not run."""
        process = self._processes.get(name)
        return process.pid if process else None

    def keeps(self, name: str) -> bool:
        """True if the program is kept (also while it waits to be started again)."""
        task = self._tasks.get(name)
        return task is not None and not task.done()

    def knows(self, name: str) -> bool:
        """True if the program was ever started here."""
        return name in self._tasks

    async def end(self, name: str) -> int:
        """Wait until a program is not kept any more; returns its last exit code."""
        return await asyncio.shield(self._tasks[name])

    def signal(self, name: str, number: int) -> bool:
        """Send a signal to a program's process; False if it does not run."""
        process = self._processes.get(name)
        if process is None:
            return False
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(number)
        return True

    async def stop(self, grace: float) -> None:
        """End all programs politely (SIGTERM), after `grace` seconds by force."""
        self._stopping = True
        for name, task in self._tasks.items():
            if not self.signal(name, signal.SIGTERM):
                task.cancel()
            # a stopped process (SIGSTOP) would only see the signal when it goes on
            self.signal(name, signal.SIGCONT)
        if not self._tasks:
            return
        _, late = await asyncio.wait(self._tasks.values(), timeout=grace)
        for name, task in self._tasks.items():
            if task in late:
                self._kill_session(name)
        await asyncio.wait(self._tasks.values(), timeout=5.0)

    def kill(self) -> None:
        """SIGKILL to everything, now; nothing is started any more. Needs no event loop."""
        self._stopping = True
        for name in list(self._processes):
            self._kill_session(name)

    def _kill_session(self, name: str) -> None:
        process = self._processes.get(name)
        if process is None:
            return
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signal.SIGKILL)  # its own group: it was started as a session
        with contextlib.suppress(ProcessLookupError):
            process.kill()

    async def _spawn(self, program: Program) -> asyncio.subprocess.Process:
        inherited = {name: value for name, value in os.environ.items() if name not in program.unset}
        out: int = asyncio.subprocess.PIPE
        if program.log is not None:
            out = os.open(program.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        # Schedulers send these signals to warn the ranks. They must not terminate a program that is still starting.
        signal.pthread_sigmask(signal.SIG_BLOCK, USER_SIGNALS)
        try:
            process = await asyncio.create_subprocess_exec(
                *mortal(program.argv),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env={**inherited, **program.env},
                start_new_session=True,
                pass_fds=program.pass_fds,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, USER_SIGNALS)
            if program.log is not None:
                os.close(out)
        self._processes[program.name] = process
        self._marks[program.name] = Mark.of(process.pid, program.name)
        self._told(Notice(program.name, "started", process.pid))
        return process

    async def _watch(self, program: Program, process: asyncio.subprocess.Process) -> int:
        name, deaths, code = program.name, 0, 0
        try:
            while True:
                began = time.monotonic()
                code = await self._outlive(program, process)
                self._processes.pop(name, None)
                final = self._final[name]
                if self.stopping() or (final is not None and await final(code)):
                    self._told(Notice(name, "ended", process.pid, code))
                    return code
                deaths = 1 if time.monotonic() - began >= self._backoff.healthy else deaths + 1
                pause = self._backoff.pause(deaths)
                tail = _tail(program.log)
                if pause is None:
                    self._told(Notice(name, "given up", process.pid, code, tail=tail))
                    return code
                self._told(Notice(name, "died", process.pid, code, pause, tail))
                await asyncio.sleep(pause)
                if self.stopping():
                    return code
                process = await self._spawn(program)
        except asyncio.CancelledError:
            return code

    async def _outlive(self, program: Program, process: asyncio.subprocess.Process) -> int:
        readers = [
            asyncio.create_task(self._read(program.name, stream, error))
            for stream, error in ((process.stdout, False), (process.stderr, True))
            if stream is not None
        ]
        code = await process.wait()
        if readers:
            # what it wrote last; a grandchild that keeps the pipe open must not keep us
            _, late = await asyncio.wait(readers, timeout=1.0)
            for task in late:
                task.cancel()
        return code

    async def _read(self, name: str, stream: asyncio.StreamReader, error: bool) -> None:
        rest = b""
        while data := await stream.read(_CHUNK):
            *whole, rest = (rest + data).split(b"\n")
            if whole and self._lines:
                self._lines(name, error, [line.decode(errors=BYTES) for line in whole])
            if len(rest) > _CHUNK and self._lines:
                self._lines(name, error, [rest.decode(errors=BYTES)])
                rest = b""
        if rest and self._lines:
            self._lines(name, error, [rest.decode(errors=BYTES)])


def _tail(log: Path | None) -> str:
    if log is None:
        return ""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _TAIL))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1].strip() if lines else ""


def sweep(within: float = 3.0) -> list[int]:
    """Kill every descendant of this process and reap it; returns those that live after `within` seconds.

    They sleep uninterruptibly, nobody can kill them.
    """
    deadline = time.monotonic() + within
    while True:
        left = [p for p in psutil.Process().children(recursive=True) if not _reap(p)]
        if not left or time.monotonic() > deadline:
            return [p.pid for p in left]
        for process in left:
            with contextlib.suppress(psutil.Error):
                process.kill()
        time.sleep(0.01)


def _reap(process: psutil.Process) -> bool:
    try:
        if process.status() != psutil.STATUS_ZOMBIE:
            return False
        if process.ppid() == os.getpid():
            os.waitpid(process.pid, os.WNOHANG)
        return True
    except (psutil.Error, ChildProcessError):
        return True
