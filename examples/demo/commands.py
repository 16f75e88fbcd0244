"""Runs the commands of the demos in a temporary directory, and reads their output."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

REKNIT = [sys.executable, "-m", "reknit.cli"]


class Command:
    """A running command, whose output is collected in the background."""

    def __init__(self, arguments: list[str], *, echo: bool) -> None:
        self.lines: list[str] = []
        self._echo = echo
        self._process = subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for line in self._process.stdout:
            self.lines.append(line)
            # These hints would be useless, because the demo deletes its jobs.
            refers_to_job = "--job" in line or os.environ["REKNIT_HOME"] in line
            if self._echo and not refers_to_job:
                print(line, end="", flush=True)

    @property
    def output(self) -> str:
        return "".join(self.lines)

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Poll a condition, and end the demo if the command exits before it holds."""
        while not condition():
            if self._process.poll() is not None:
                raise SystemExit(f"demo failed: the command exited too early:\n{self.wait()}")
            time.sleep(0.1)

    def wait(self) -> str:
        """Wait for the command to exit, and return its output. End the demo if it fails."""
        code = self._process.wait()
        self._reader.join(5.0)
        if code != 0:
            raise SystemExit(f"demo failed: a command exited with {code}:\n{self.output}")
        return self.output

    def stop(self) -> None:
        """Stop the command if it is still running. SIGINT then skips reknit's grace period."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGKILL):
            self._process.send_signal(number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(10.0)


@contextlib.contextmanager
def running(*arguments: str, echo: bool = False) -> Iterator[Command]:
    """Start a command, and stop it at the end of the block."""
    command = Command(list(arguments), echo=echo)
    try:
        yield command
    finally:
        command.stop()


def query(*arguments: str) -> Any:
    """Run a `reknit` command with `--json`, and return its parsed output."""
    command = [*REKNIT, *arguments, "--json"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if not result.stdout:
        raise SystemExit(f"demo failed: `reknit {arguments[0]}` printed:\n{result.stderr}")
    return json.loads(result.stdout)


def _exit_on_signal(number: int, _frame: object) -> None:
    # make sends a second signal, which must not interrupt the cleanup.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    sys.exit(128 + number)


@contextlib.contextmanager
def temporary_state_directory() -> Iterator[Path]:
    """Isolate this process and its commands from the user's jobs and settings."""
    signal.signal(signal.SIGINT, _exit_on_signal)
    signal.signal(signal.SIGTERM, _exit_on_signal)
    for name in list(os.environ):
        if name.startswith(("REKNIT_", "PET_")):
            del os.environ[name]

    with tempfile.TemporaryDirectory(prefix="reknit-demo-") as directory:
        # Results are bitwise identical only with the same number of threads.
        os.environ.update(REKNIT_HOME=directory, TMPDIR=directory, OMP_NUM_THREADS="1")
        yield Path(directory)


def announce(text: str) -> None:
    print(f"\n>>> {text}\n", flush=True)


def print_checks(checks: dict[str, bool]) -> int:
    """Print whether each check holds, and return the demo's exit code."""
    print()
    for description, holds in checks.items():
        answer = "yes" if holds else "NO "
        print(f"  {answer}  {description}")
    print()
    return 0 if all(checks.values()) else 1
