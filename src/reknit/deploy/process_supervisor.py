"""Starts child processes, restarts them with exponential backoff, and stops them.

Each child runs in its own session, so the terminal's Ctrl-C reaches only the supervisor. The kernel
kills the children when the supervisor exits for any reason.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Literal, NamedTuple

from reknit._utils.background_tasks import wait_for_event
from reknit._utils.backoff import pauses
from reknit._utils.processes import adopt_orphans, with_parent_death_signal
from reknit._utils.state_files import LogFile
from reknit.config.home import ProcessId
from reknit.job.status.text import signal_name

USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
# The bounds of the pause before a restart, which doubles after each failure, in seconds.
MIN_PAUSE = 0.1
MAX_PAUSE = 5.0

_MAX_FAILURES = 6  # Consecutive failures after which a program is not restarted.
_HEALTHY_UPTIME = 10.0  # Seconds after which earlier failures no longer count.
# Seconds for the descendants of an exited process to close its pipes. An agent's orphan guard needs
# this time to kill the workers before the agent restarts.
_PIPE_CLOSE_TIMEOUT = 30.0
_KILL_TIMEOUT = 5.0  # SIGKILL does not end a process in uninterruptible sleep.
_MAX_LOG_BYTES = 16 << 20  # A log is rotated at this size, and one older file is kept.
_TAIL_BYTES = 4096
_MAX_LINE_BYTES = 65536
_STDERR = 2

ExitPredicate = Callable[[int], Awaitable[bool]]
# Receives the program's name, whether the output is from stderr, and lines without newlines.
OutputCallback = Callable[[str, bool, list[str]], None]


@dataclasses.dataclass(frozen=True)
class Program:
    """The description of a child process."""

    name: str  # Unique within a supervisor.
    argv: tuple[str, ...]  # The first item is an absolute path.
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    log: Path | None = None  # Without a file, the supervisor's `on_output` receives the output.
    pass_fds: tuple[int, ...] = ()
    unset: tuple[str, ...] = ()

    @property
    def environment(self) -> dict[str, str]:
        """The environment of this process, without `unset` and with `env`."""
        inherited = {name: value for name, value in os.environ.items() if name not in self.unset}
        return {**inherited, **self.env}


def module(name: str, module_name: str, env: Mapping[str, str], log: Path | None = None) -> Program:
    """Return a program that runs a Python module."""
    # With `-P`, a file such as `queue.py` in the user's working directory cannot shadow a module.
    return Program(name, (sys.executable, "-P", "-m", module_name), env, log)


class Notice(NamedTuple):
    """A notification that a supervised program has started or exited."""

    name: str
    # `ended` is an expected exit. A restart follows `died`, but not `given up`.
    kind: Literal["started", "ended", "died", "given up"]
    pid: int = 0
    code: int = 0  # The exit code, or the negated signal number.
    tail: str = ""  # The last line of the program's log, or why its restart has failed.

    def __str__(self) -> str:
        """Describe an exit."""
        name = signal_name(self.code)
        cause = f"killed by signal {-self.code} ({name})" if name else f"exit code {self.code}"
        if self.kind == "died":
            return f"{self.name} (pid {self.pid}) failed: {cause}; restarting it"
        if self.kind == "given up":
            detail = f": {self.tail}" if self.tail else ""
            return f"{self.name} keeps failing and will not be restarted ({cause}){detail}"
        return f"{self.name} exited: {cause}"


class _Child(asyncio.SubprocessProtocol):
    """One process of a program.

    Its output passes through a pipe, so that a full or hanging state directory cannot block it.
    """

    # `spawn` sets these fields.
    transport: asyncio.SubprocessTransport
    id: ProcessId

    def __init__(self, program: Program, on_output: OutputCallback | None) -> None:
        self.log_tail = b""
        self._program = program
        self._on_output = on_output
        self._log = LogFile(program.log, _MAX_LOG_BYTES) if program.log else None
        self._partial_lines: dict[int, bytes] = {}
        self._exited = asyncio.Event()
        self._closed = asyncio.Event()

    async def spawn(self) -> None:
        program = self._program
        # Schedulers send these signals to warn the ranks. They must not terminate a program that is
        # still starting. The child inherits the mask at the fork, which occurs before this
        # coroutine yields. Restoring the previous mask would keep it if two spawns overlap.
        signal.pthread_sigmask(signal.SIG_BLOCK, USER_SIGNALS)
        try:
            self.transport, _ = await asyncio.get_running_loop().subprocess_exec(
                lambda: self,
                *with_parent_death_signal(program.argv),
                stdin=subprocess.DEVNULL,
                stderr=subprocess.STDOUT if program.log else subprocess.PIPE,
                env=program.environment,
                start_new_session=True,
                pass_fds=program.pass_fds,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, USER_SIGNALS)
        self.id = ProcessId.of(self.transport.get_pid(), program.name)
        if self._log and not self._closed.is_set():
            self._log.write(b"")  # Hints name the file, so it exists even without output.

    async def wait(self) -> int:
        await self._exited.wait()
        await wait_for_event(self._closed, _PIPE_CLOSE_TIMEOUT)
        self.transport.close()
        return self.transport.get_returncode() or 0

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if self._log:
            self._log.write(data)
            self.log_tail = (self.log_tail + data)[-_TAIL_BYTES:]
            return
        lines = (self._partial_lines.pop(fd, b"") + data).split(b"\n")
        if len(lines[-1]) <= _MAX_LINE_BYTES:
            self._partial_lines[fd] = lines.pop()
        if lines and self._on_output:
            decoded = [line.decode(errors="surrogateescape") for line in lines]
            self._on_output(self._program.name, fd == _STDERR, decoded)

    def pipe_connection_lost(self, fd: int, exc: Exception | None) -> None:  # noqa: ARG002
        if self._partial_lines.get(fd):
            self.pipe_data_received(fd, b"\n")

    def process_exited(self) -> None:
        self._exited.set()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        if self._log:
            self._log.close()
        self._closed.set()


class ProcessSupervisor:
    """Keeps programs running until `stop` or `kill`, after which it starts no more processes."""

    def __init__(
        self, on_change: Callable[[Notice], None], on_output: OutputCallback | None = None
    ) -> None:
        self._on_change = on_change
        self._on_output = on_output
        self._stopping = False
        # A program's task spans all of its restarts. It has a child only while its process runs.
        self._tasks: dict[str, asyncio.Task[int]] = {}
        self._children: dict[str, _Child] = {}

    async def start(self, program: Program, is_final_exit: ExitPredicate | None = None) -> None:
        """Spawn a program, and restart it after each exit that is not final.

        Do not call `stop` before this method has returned or was canceled.
        """
        if not self._stopping:
            await self._spawn(program)
            self._tasks[program.name] = asyncio.create_task(self._watch(program, is_final_exit))

    async def _spawn(self, program: Program) -> None:
        child = _Child(program, self._on_output)
        await child.spawn()
        self._children[program.name] = child
        self._on_change(Notice(program.name, "started", child.id.pid))

    async def _watch(self, program: Program, is_final_exit: ExitPredicate | None) -> int:
        name = program.name
        backoff = _restart_pauses()
        code = 0
        with contextlib.suppress(asyncio.CancelledError):
            while True:
                started = time.monotonic()
                code = await self._children[name].wait()
                child = self._children.pop(name)
                if self.stopping() or (is_final_exit and await is_final_exit(code)):
                    self._on_change(Notice(name, "ended", child.id.pid, code))
                    return code

                if time.monotonic() - started >= _HEALTHY_UPTIME:
                    backoff = _restart_pauses()
                if (pause := next(backoff, None)) is None:
                    last_line = child.log_tail.strip().rpartition(b"\n")[2]
                    reason = last_line.decode(errors="replace").strip()
                    break
                self._on_change(Notice(name, "died", child.id.pid, code))
                await asyncio.sleep(pause)
                if self.stopping():
                    return code
                try:
                    await self._spawn(program)
                except OSError as error:
                    reason = f"failed to start a new process: {error}"
                    break
            self._on_change(Notice(name, "given up", child.id.pid, code, reason))
        return code

    def stopping(self) -> bool:
        """Return whether the supervisor is shutting down, and starts no more processes."""
        return self._stopping

    @property
    def process_ids(self) -> tuple[ProcessId, ...]:
        """The PID and start time of each running child process."""
        return tuple(child.id for child in self._children.values())

    def was_started(self, name: str) -> bool:
        """Return True if this supervisor has ever started the program."""
        return name in self._tasks

    async def wait(self, name: str) -> int:
        """Wait until a program has exited and will not be restarted. Return its last exit code."""
        return await asyncio.shield(self._tasks[name])

    def signal(self, name: str, number: int) -> bool:
        """Send a signal to a program's process. Return False if the program is not running."""
        if name not in self._children:
            return False
        with contextlib.suppress(ProcessLookupError):
            self._children[name].transport.send_signal(number)
        return True

    async def stop(self, grace: float) -> None:
        """Send SIGTERM to all child processes, and kill the survivors after `grace` seconds."""
        self._stopping = True
        for name, task in self._tasks.items():
            if not self.signal(name, signal.SIGTERM):
                task.cancel()  # This cancels a pending restart.
            self.signal(name, signal.SIGCONT)  # A suspended process cannot handle SIGTERM.
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=grace)
            self.kill()
            await asyncio.wait(self._tasks.values(), timeout=_KILL_TIMEOUT)

    def kill(self) -> None:
        """Kill all child processes, and the process groups that they lead."""
        self._stopping = True
        for child in self._children.values():
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(child.id.pid, signal.SIGKILL)


def _restart_pauses() -> Iterator[float]:
    return itertools.islice(pauses(MIN_PAUSE, MAX_PAUSE), _MAX_FAILURES - 1)


def become_supervisor(on_signal: Callable[[int], None]) -> None:
    """Handle SIGINT and SIGTERM, ignore SIGHUP, and adopt orphaned descendants."""
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    adopt_orphans()
