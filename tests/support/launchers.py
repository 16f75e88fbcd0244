"""Runs real `reknit` commands with a temporary state directory, and tracks the processes that they
start.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import psutil

from support import background
from support.agents import until
from support.timeouts import TIMEOUT

REKNIT = [sys.executable, "-m", "reknit.cli"]
WITHOUT_TORCH = {"REKNIT_PRELOAD_MODULES": "reknit.worker.ring.training.process_main"}
"""Environment for scripts that do not need torch.

The agent starts three times faster without preloading it.
"""
WITH_TORCH = {"REKNIT_PRELOAD_MODULES": "torch,torch._dynamo,reknit.worker.restart.rank_process"}
"""Environment for restart mode tests that are not about preloading.

The agent imports torch once, not once per rank.
"""


class Command:
    """A running command whose output is collected in the background."""

    def __init__(self, sandbox: Sandbox, argv: list[str], env: dict[str, str], stdout: int) -> None:
        self.process = subprocess.Popen(
            argv,
            cwd=sandbox.directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            encoding="utf-8",
            errors="surrogateescape",
            start_new_session=True,
        )
        self.out: list[str] = []
        self.err: list[str] = []
        self._threads = [
            threading.Thread(target=self._read, args=(stream, lines), daemon=True)
            for stream, lines in ((self.process.stdout, self.out), (self.process.stderr, self.err))
            if stream is not None
        ]
        for thread in self._threads:
            thread.start()
        self._sandbox = sandbox
        sandbox.cleanup.enter_context(background.tracking(self._outcome))

    def _outcome(self) -> str | None:
        # Listing all processes at each poll would take the CPU from the job.
        if any(command.process.poll() is None for command in [self, *self._sandbox.commands]):
            return None
        if self._sandbox.processes():
            return None
        self._settle(2.0)
        return f"exit code {self.process.returncode}:\n{self.shown}"

    def _read(self, stream: Any, lines: list[str]) -> None:
        for line in stream:
            lines.append(line.rstrip("\n"))  # noqa: PERF401 - Other threads read the list while it grows.

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def shown(self) -> str:
        return "\n".join([*self.out, *self.err])

    def until(self, text: str, within: float = TIMEOUT) -> None:
        """Wait until the command's output contains the text."""
        with contextlib.suppress(AssertionError):
            until(lambda: text in self.shown or self.process.poll() is not None, text, within)
        if self.process.poll() is not None:
            self._settle(2.0)
        assert text in self.shown, f"{text!r} not in\n{self.shown}"

    def wait(self, within: float = TIMEOUT) -> int:
        try:
            code = self.process.wait(within)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still running after {within} s:\n{self.shown}") from None
        background.unawaited.discard(self._outcome)
        self._settle(2.0)
        return code

    def _settle(self, within: float) -> None:
        for thread in self._threads:
            thread.join(within)

    def signal(self, number: int) -> None:
        self.process.send_signal(number)


def until_or_exit(
    commands: Collection[Command], condition: Callable[[], object], what: str, every: float = 0.05
) -> None:
    """Poll until a condition holds.

    Fail as soon as all of the commands that could fulfill it have exited.
    """

    def holds() -> object:
        if any(command.process.poll() is None for command in commands):
            return condition()
        outcomes = [f"exit code {command.wait()}:\n{command.shown}" for command in commands]
        assert condition(), "\n".join(
            [f"all commands exited while the test was waiting for: {what}", *outcomes]
        )
        return True

    until(holds, what, TIMEOUT, every)


class Sandbox:
    """A temporary working directory and state directory, and the processes that were started with
    them.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.home = directory / "home"
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("REKNIT_", "PET_"))}
        self.env |= {"REKNIT_HOME": str(self.home), "NO_COLOR": "1"}
        self.commands: list[Command] = []
        self.cleanup = contextlib.ExitStack()

    def script(self, name: str, text: str) -> Path:
        file = self.directory / name
        file.write_text(text)
        return file

    def open(self, gate: str) -> None:
        """Create the file `gate`, which releases the scripts that wait for it."""
        (self.directory / gate).touch()

    def start(
        self,
        *args: str,
        env: dict[str, str] | None = None,
        stdout: int = subprocess.PIPE,
        wrap: tuple[str, ...] = (),
    ) -> Command:
        command = Command(self, [*wrap, *REKNIT, *args], self.env if env is None else env, stdout)
        self.commands.append(command)
        return command

    def call(
        self, *args: str, code: int | None = 0, within: float = TIMEOUT, **more: Any
    ) -> Command:
        command = self.start(*args, **more)
        got = command.wait(within)
        assert code is None or got == code, f"exit code {got}, not {code}:\n{command.shown}"
        return command

    def json(self, *args: str, code: int | None = 0) -> Any:
        return json.loads("\n".join(self.call(*args, "--json", code=code).out))

    def processes(self) -> dict[int, str]:
        """Return the command lines, by pid, of the live processes whose REKNIT_HOME starts with
        this sandbox's.
        """
        found = {}
        mark = os.fsencode(f"REKNIT_HOME={self.home}")
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and int(entry.name) != os.getpid():
                with contextlib.suppress(OSError):
                    ours = any(
                        v.startswith(mark) for v in (entry / "environ").read_bytes().split(b"\0")
                    )
                    if ours and state_of(int(entry.name)) != "Z":
                        command = (entry / "cmdline").read_bytes().replace(b"\0", b" ")
                        found[int(entry.name)] = command.decode(errors="replace")
        return found

    def pids(self, of: str) -> list[int]:
        return sorted(pid for pid, command in self.processes().items() if of in command)

    def assert_no_processes(self, within: float = 60.0) -> None:
        with contextlib.suppress(AssertionError):
            until(lambda: not self.processes(), "all processes to exit", within)
        assert not self.processes(), "processes are still running"

    def clean(self) -> None:
        self.cleanup.close()
        deadline = time.monotonic() + 10.0
        while (left := self.processes()) and time.monotonic() < deadline:
            for pid in left:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.02)
        for command in self.commands:
            command.process.wait(5.0)


def kill_control_plane(sandbox: Sandbox) -> None:
    """Kill what ``reknit up`` has started: first the supervisor, so that it cannot restart the
    broker.
    """
    [broker] = sandbox.pids("nats-server")
    os.kill(psutil.Process(broker).ppid(), signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        os.kill(broker, signal.SIGKILL)


def state_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return "Z"
