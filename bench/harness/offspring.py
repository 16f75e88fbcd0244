"""Tracks all processes that a benchmark starts, including their descendants, and guarantees their termination.

Example:
    with ProcessTracker() as offspring:
        process = offspring.start([...], tag="node1", log=path)
        offspring.alive("node1")       # The PIDs, even of processes that were reparented.

Each process inherits a marker in its environment, so it is found even if it is orphaned or starts a
new session. Processes without the marker are never signaled. Leaving the block, also by Ctrl-C or
SIGTERM, terminates all tracked processes.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import FrameType, TracebackType
from typing import NoReturn, Self

import psutil

_MARK = "BENCH_MARK"


class ProcessTracker:
    """A context manager that starts processes and terminates them and all of their descendants on exit."""

    def __init__(self) -> None:
        self._mark = secrets.token_hex(8)
        self._started: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        """Make SIGTERM raise `SystemExit`, so that the tracked processes are also terminated in that case."""
        signal.signal(signal.SIGTERM, _terminated)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Terminate all remaining processes, with a shorter grace period after an exception."""
        self.end(10.0 if kind is None else 2.0)

    def environment(self, tag: str, extra: Mapping[str, str]) -> dict[str, str]:
        """Return the environment for a tracked process, including the marker that its descendants inherit."""
        return {**os.environ, **extra, _MARK: f"{self._mark}/{tag}"}

    def start(
        self,
        command: Sequence[str],
        *,
        tag: str,
        log: Path,
        env: Mapping[str, str],
        cwd: Path,
    ) -> subprocess.Popen[bytes]:
        """Start a tracked process in a new session, and append its output to a file.

        Args:
            command: The program and its arguments.
            tag: Identifies a group of processes, for example by node name.
            log: The file for stdout and stderr.
            env: Additional environment variables.
            cwd: The working directory.
        """
        with log.open("ab") as out:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                env=self.environment(tag, env),
                cwd=cwd,
                start_new_session=True,
            )
        self._started.append(process)
        return process

    def alive(self, tag: str = "") -> list[int]:
        """Return the sorted PIDs of all running tracked processes, or only of those with the given tag."""
        marker = f"\0{_MARK}={self._mark}/{tag}".encode()
        if tag:
            marker += b"\0"
        return [pid for pid in psutil.pids() if marker in _environment(pid)]

    def kill(self, tag: str = "") -> float:
        """Send SIGKILL to all processes with a tag, like a power failure, and return the wall-clock time of the kill.

        The youngest processes are killed first. The kernel needs tens of milliseconds to tear down
        a large process, and the processes whose deaths are being waited for should not queue behind
        the others.
        """
        pids = self.alive(tag)[::-1]
        at = time.time()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return at

    def end(self, grace: float = 10.0) -> None:
        """Send SIGTERM to the direct children, and SIGKILL to all tracked processes left after `grace` seconds."""
        for process in self._started:
            if process.poll() is None:
                process.terminate()
        deadline = time.monotonic() + grace
        while self.alive() and time.monotonic() < deadline:
            for process in self._started:
                process.poll()
            time.sleep(0.05)
        deadline = time.monotonic() + 5.0
        while self.alive() and time.monotonic() < deadline:
            self.kill()
            for process in self._started:
                process.poll()
            time.sleep(0.05)
        self._started.clear()


def _environment(pid: int) -> bytes:
    """Return a process's variables, each between two null bytes. A zombie has none."""
    try:
        # Benchmarks poll all processes while they measure, and pathlib would cost more than the
        # read.
        with open(f"/proc/{pid}/environ", "rb", buffering=0) as file:  # noqa: PTH123
            return b"\0" + file.read()
    except OSError:  # The process has exited, or belongs to another user.
        return b""


def _terminated(number: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(128 + number)
