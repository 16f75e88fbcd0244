"""Starts child processes, restarts them with exponential backoff, and stops them.

Each child runs in its own session, so the terminal's Ctrl-C reaches only the supervisor. The kernel
kills the children when the supervisor exits for any reason.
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

from reknit._utils.errors import ControlPlaneUnreachable
from reknit._utils.non_utf8_text import BYTES
from reknit._utils.prctl import adopt_orphans, with_parent_death_signal
from reknit._utils.state_files import LogFile
from reknit.config.home import ProcessId
from reknit.job.status.text import signal_name

_TAIL_BYTES = 4096
_READ_BYTES = 65536
_EXIT_POLL_SECONDS = 1.0
# Seconds for the descendants of an exited process to close its pipes. An agent's orphan guard needs
# this time to kill the workers before the agent restarts.
_PIPE_CLOSE_TIMEOUT = 30.0
# Seconds to then forward the output that is still buffered.
_OUTPUT_DRAIN_TIMEOUT = 1.0
# Seconds to wait after SIGKILL, which does not end a process in uninterruptible sleep.
_KILL_TIMEOUT = 5.0
USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)


@dataclasses.dataclass(frozen=True, slots=True)
class Program:
    """The description of a child process to supervise.

    Attributes:
        name: The display name, which is unique within a supervisor.
        argv: The command line. The first item is an absolute path.
        env: Variables that are added to the inherited environment.
        log: The file for stdout and stderr. With None, output goes to the `on_output` callback.
        pass_fds: File descriptors that the program inherits.
        unset: Environment variables that the program does not inherit.
    """

    name: str
    argv: tuple[str, ...]
    env: Mapping[str, str] = dataclasses.field(default_factory=dict)
    log: Path | None = None
    pass_fds: tuple[int, ...] = ()
    unset: tuple[str, ...] = ()


def module(name: str, module_name: str, env: Mapping[str, str], log: Path | None = None) -> Program:
    """Return a `Program` that runs a Python module with `python -P -m`.

    `-P` keeps the user's working directory off `sys.path`, so that a file such as `queue.py` cannot
    shadow a module.
    """
    return Program(name, (sys.executable, "-P", "-m", module_name), env, log)


@dataclasses.dataclass(frozen=True, slots=True)
class Backoff:
    """The exponential backoff for restarting a program that has exited."""

    initial: float = 0.1  # Seconds before the first restart; doubles after each failure.
    maximum: float = 5.0  # Maximum delay in seconds.
    healthy_uptime: float = 10.0  # Uptime in seconds that resets the failure count.
    max_failures: int = 6  # Consecutive failures after which the program is not restarted.

    def delay_after(self, failures: int) -> float | None:
        """Return the seconds to wait after consecutive failures, or None to stop restarting."""
        if failures >= self.max_failures:
            return None
        return min(self.maximum, self.initial * 2.0 ** (failures - 1))


@dataclasses.dataclass(slots=True)
class BrokerFailureCounter:
    """Counts a program's consecutive exits that were caused by an unreachable broker.

    `Backoff` cannot detect this case, because the program waits for the broker long enough to look
    healthy.
    """

    maximum: int = 3  # Number of such exits after which the broker is considered permanently down.
    consecutive_failures: int = 0

    def record_exit(self, code: int) -> bool:
        """Record a child process's exit code.

        Return True if it has repeatedly failed to reach the broker.
        """
        if code == ControlPlaneUnreachable.exit_code:
            self.consecutive_failures += 1
        else:
            self.consecutive_failures = 0
        return self.is_broker_down

    @property
    def is_broker_down(self) -> bool:
        """Whether the broker is considered permanently down."""
        return self.consecutive_failures >= self.maximum


@dataclasses.dataclass(frozen=True, slots=True)
class Notice:
    """A notification that a supervised program has started or exited.

    Attributes:
        name: The name of the program.
        kind: `ended` is an expected exit. `died` is a failure that is followed by a restart, and
            `given up` is a failure that is not.
        pid: The process that has started or exited.
        code: The exit code, or the negated signal number.
        tail: The last line that a failed program wrote to its log file, or why its restart failed.
    """

    name: str
    kind: Literal["started", "ended", "died", "given up"]
    pid: int = 0
    code: int = 0
    tail: str = ""

    def __str__(self) -> str:
        name = signal_name(self.code)
        cause = f"killed by signal {-self.code} ({name})" if name else f"exit code {self.code}"
        if self.kind == "started":
            return f"{self.name} started (pid {self.pid})"
        if self.kind == "died":
            return f"{self.name} (pid {self.pid}) failed: {cause}; restarting it"
        if self.kind == "given up":
            detail = f": {self.tail}" if self.tail else ""
            return f"{self.name} keeps failing and will not be restarted ({cause}){detail}"
        return f"{self.name} exited: {cause}"


ChangeCallback = Callable[[Notice], None]
ExitPredicate = Callable[[int], Awaitable[bool]]
OutputCallback = Callable[[str, bool, list[str]], None]
"""Receives the program's name, whether the output is from stderr, and the lines without their
newlines.
"""


def become_supervisor(on_signal: Callable[[int], None]) -> None:
    """Prepare this process to supervise others.

    It then handles SIGINT and SIGTERM, ignores SIGHUP, and adopts orphaned descendants.
    """
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, on_signal, number)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    adopt_orphans()


async def _create_process(program: Program) -> asyncio.subprocess.Process:
    inherited = {name: value for name, value in os.environ.items() if name not in program.unset}
    stderr = asyncio.subprocess.PIPE if program.log is None else asyncio.subprocess.STDOUT

    # Schedulers send these signals to warn the ranks. They must not terminate a program that is
    # still starting. The child inherits the mask at the fork, which occurs before this coroutine
    # yields. The signals are then unblocked, because restoring the previous mask would leave them
    # blocked if two spawns overlap.
    signal.pthread_sigmask(signal.SIG_BLOCK, USER_SIGNALS)
    try:
        return await asyncio.create_subprocess_exec(
            *with_parent_death_signal(program.argv),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=stderr,
            env={**inherited, **program.env},
            start_new_session=True,
            pass_fds=program.pass_fds,
        )
    finally:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, USER_SIGNALS)


class _Child:
    """One process of a program, and its output. Each restart creates a new instance."""

    def __init__(
        self,
        program: Program,
        process: asyncio.subprocess.Process,
        on_output: OutputCallback | None,
    ) -> None:
        self.id = ProcessId.of(process.pid, program.name)
        self._program = program
        self._process = process
        self._on_output = on_output
        self._log_tail = b""

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def last_logged_line(self) -> str:
        lines = self._log_tail.decode(errors="replace").strip().splitlines()
        return lines[-1].strip() if lines else ""

    def send_signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process, and the process group that it leads."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()

    async def forward_output_until_exit(self) -> int:
        """Copy the output to the log file or the callback, and return the exit code."""
        readers = [
            asyncio.create_task(self._read(stream, is_stderr))
            for stream, is_stderr in ((self._process.stdout, False), (self._process.stderr, True))
            if stream is not None
        ]
        code = await self._wait_for_exit()
        # If the pipes are still open after that wait, the readers would never finish.
        _, pending = await asyncio.wait(readers, timeout=_OUTPUT_DRAIN_TIMEOUT)
        for task in pending:
            task.cancel()
        return code

    async def _wait_for_exit(self) -> int:
        # `Process.wait` also waits for the pipes to close, which a grandchild can delay forever.
        closed = asyncio.create_task(self._process.wait())
        try:
            while self._process.returncode is None:
                await asyncio.wait([closed], timeout=_EXIT_POLL_SECONDS)
            await asyncio.wait([closed], timeout=_PIPE_CLOSE_TIMEOUT)
            return self._process.returncode
        finally:
            closed.cancel()

    async def _read(self, stream: asyncio.StreamReader, is_stderr: bool) -> None:
        if self._program.log is None:
            await self._read_lines(stream, is_stderr)
            return
        # The output passes through a pipe, so that a full or hanging state directory cannot block
        # the program.
        with contextlib.closing(LogFile(self._program.log)) as log:
            log.write(b"")  # Hints name the file, so it exists even if the program prints nothing.
            while data := await stream.read(_READ_BYTES):
                log.write(data)
                self._log_tail = (self._log_tail + data)[-_TAIL_BYTES:]

    async def _read_lines(self, stream: asyncio.StreamReader, is_stderr: bool) -> None:
        rest = b""
        while data := await stream.read(_READ_BYTES):
            *complete, rest = (rest + data).split(b"\n")
            if complete:
                self._forward(complete, is_stderr)
            if len(rest) > _READ_BYTES:
                self._forward([rest], is_stderr)
                rest = b""
        if rest:
            self._forward([rest], is_stderr)

    def _forward(self, lines: list[bytes], is_stderr: bool) -> None:
        if self._on_output is not None:
            decoded = [line.decode(errors=BYTES) for line in lines]
            self._on_output(self._program.name, is_stderr, decoded)


class ProcessSupervisor:
    """Starts child processes and restarts them when they exit, until the supervisor is stopped.

    Each program has one task, which spans all of its restarts and remains in `_tasks` with the last
    exit code. The program is in `_children` only while it runs, and not during a backoff. `stop`
    and `kill` are permanent: a later `start` does nothing. All callbacks run on the event loop.
    """

    def __init__(
        self,
        on_change: ChangeCallback,
        on_output: OutputCallback | None = None,
        backoff: Backoff | None = None,
    ) -> None:
        self._stopping = False
        self._on_change = on_change
        self._on_output = on_output
        self._backoff = backoff or Backoff()
        self._tasks: dict[str, asyncio.Task[int]] = {}
        self._children: dict[str, _Child] = {}

    async def start(self, program: Program, is_final_exit: ExitPredicate | None = None) -> None:
        """Start a program under supervision, and return once its process has been spawned.

        After each exit, the program is restarted unless `is_final_exit` returns True for the exit
        code. Do not call `stop` before this method has returned or was canceled.
        """
        if self.stopping():
            return
        child = await self._spawn(program)
        self._tasks[program.name] = asyncio.create_task(
            self._watch(program, child, is_final_exit), name=f"supervise {program.name}"
        )

    def stopping(self) -> bool:
        """Return whether the supervisor is shutting down, and starts no more processes."""
        return self._stopping

    @property
    def process_ids(self) -> tuple[ProcessId, ...]:
        """The PID and start time of each running child process."""
        return tuple(child.id for child in self._children.values())

    def pid(self, name: str) -> int | None:
        """Return a program's process ID, or None if it is not running."""
        child = self._children.get(name)
        return child.pid if child else None

    def was_started(self, name: str) -> bool:
        """Return True if this supervisor has ever started the program."""
        return name in self._tasks

    async def wait(self, name: str) -> int:
        """Wait until a program has exited and will not be restarted. Return its last exit code."""
        return await asyncio.shield(self._tasks[name])

    def signal(self, name: str, number: int) -> bool:
        """Send a signal to a program's process. Return False if the program is not running."""
        child = self._children.get(name)
        if child is None:
            return False
        child.send_signal(number)
        return True

    async def stop(self, grace: float) -> None:
        """Send SIGTERM to all child processes, and kill the survivors after `grace` seconds."""
        self._stopping = True
        for name, task in self._tasks.items():
            if not self.signal(name, signal.SIGTERM):
                task.cancel()  # The program is not running, so cancel any pending restart.
            # A process that is suspended by SIGSTOP cannot handle SIGTERM until it resumes.
            self.signal(name, signal.SIGCONT)
        if not self._tasks:
            return

        _, pending = await asyncio.wait(self._tasks.values(), timeout=grace)
        for name, task in self._tasks.items():
            if task in pending and name in self._children:
                self._children[name].kill()
        await asyncio.wait(self._tasks.values(), timeout=_KILL_TIMEOUT)

    def kill(self) -> None:
        """Kill all child processes with SIGKILL and stop restarting them.

        This method does not need an event loop.
        """
        self._stopping = True
        for child in list(self._children.values()):
            child.kill()

    async def _spawn(self, program: Program) -> _Child:
        child = _Child(program, await _create_process(program), self._on_output)
        self._children[program.name] = child
        self._on_change(Notice(program.name, "started", child.pid))
        return child

    async def _watch(
        self, program: Program, child: _Child, is_final_exit: ExitPredicate | None
    ) -> int:
        """Restart a program until an exit is final or it fails too often. Return the last code."""
        name = program.name
        failures = 0
        code = 0
        try:
            while True:
                started = time.monotonic()
                code = await child.forward_output_until_exit()
                self._children.pop(name, None)
                if self.stopping() or (is_final_exit is not None and await is_final_exit(code)):
                    self._on_change(Notice(name, "ended", child.pid, code))
                    return code

                if time.monotonic() - started >= self._backoff.healthy_uptime:
                    failures = 0
                failures += 1
                pause = self._backoff.delay_after(failures)
                tail = child.last_logged_line
                if pause is None:
                    self._on_change(Notice(name, "given up", child.pid, code, tail=tail))
                    return code

                self._on_change(Notice(name, "died", child.pid, code, tail=tail))
                await asyncio.sleep(pause)
                if self.stopping():
                    return code
                try:
                    child = await self._spawn(program)
                except OSError as error:
                    reason = f"failed to start a new process: {error}"
                    self._on_change(Notice(name, "given up", child.pid, code, tail=reason))
                    return code
        except asyncio.CancelledError:
            return code


def kill_descendants(timeout: float = 3.0) -> list[int]:
    """Kill and reap all descendants of this process.

    Returns:
        The PIDs that are still alive after `timeout` seconds, because they are in uninterruptible
        sleep.
    """
    deadline = time.monotonic() + timeout
    while True:
        survivors = [
            child for child in psutil.Process().children(recursive=True) if not _reap(child)
        ]
        if not survivors or time.monotonic() > deadline:
            return [child.pid for child in survivors]
        for process in survivors:
            with contextlib.suppress(psutil.Error):
                process.kill()
        time.sleep(0.01)


def _reap(process: psutil.Process) -> bool:
    """Return whether a process has exited, and reap it if it is a child of this process."""
    try:
        if process.status() != psutil.STATUS_ZOMBIE:
            return False
        if process.ppid() == os.getpid():
            os.waitpid(process.pid, os.WNOHANG)
        return True
    except (psutil.Error, ChildProcessError):
        return True
