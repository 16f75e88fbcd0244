"""Runs commands with a temporary state directory, and tracks the processes that they start."""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import psutil

from harness import background
from harness.processes import find_by_environment, kill, send_signal
from harness.waiting import TIMEOUT, WaitFailed, until

REKNIT = [sys.executable, "-m", "reknit.cli"]
PRELOAD_VARIABLE = "REKNIT_PRELOAD_MODULES"
"""The comma-separated modules that the agent imports once for all of its workers."""
WITHOUT_TORCH = {PRELOAD_VARIABLE: "reknit.worker.ring.job.process"}
"""Environment for scripts that do not need torch.

The agent starts three times faster without preloading it.
"""
WITH_TORCH = {
    PRELOAD_VARIABLE: "torch,torch._dynamo,reknit.worker.restart.rank_process,"
    "reknit.worker.api,reknit.worker.restart.loops.nested_loops"
}
"""Environment for restart mode tests that are not about preloading.

The agent imports torch once, not once per rank.
"""
WITHOUT_OPTIMIZER = {
    PRELOAD_VARIABLE: WITH_TORCH["REKNIT_PRELOAD_MODULES"].replace("torch._dynamo,", "")
}
"""Like `WITH_TORCH`, but without `torch._dynamo`, which optimizers and DDP import."""
RING_MODULES = ["reknit", "reknit.worker.api", "reknit.worker.ring.script.api"]
"""The modules that `reknit.join` needs."""
SCRIPT_MODULES = Path(__file__).parent / "script_modules"
"""The part of the harness that training scripts can import."""

_TAG_VARIABLE = "SANDBOX_TAG"


def with_memory_limit(mebibytes: int) -> dict[str, str]:
    """Return the environment in which an agent assumes that its node has this much memory."""
    return {"REKNIT_MEMORY_LIMIT": str(mebibytes)}


def with_preloaded(*, before: Sequence[str] = (), after: Sequence[str] = ()) -> dict[str, str]:
    """Like `WITH_TORCH`, with further modules that the agent imports before or after those."""
    modules = [*before, WITH_TORCH[PRELOAD_VARIABLE], *after]
    return {PRELOAD_VARIABLE: ",".join(modules)}


class Command:
    """A running command. Its output is collected in the background, or appended to `log`."""

    def __init__(
        self,
        sandbox: Sandbox,
        argv: list[str],
        env: dict[str, str],
        stdout: int,
        *,
        log: Path | None = None,
        cwd: Path | None = None,
    ) -> None:
        self._log = log
        with contextlib.ExitStack() as files:
            stderr = subprocess.PIPE
            if log is not None:
                stdout = files.enter_context(log.open("ab")).fileno()
                stderr = subprocess.STDOUT
            self.process = subprocess.Popen(
                argv,
                cwd=cwd or sandbox.directory,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                text=True,
                encoding="utf-8",
                errors="surrogateescape",
                start_new_session=True,
            )
        self.out: list[str] = []
        self.err: list[str] = []
        self._readers = {
            stream: threading.Thread(target=self._read, args=(stream, lines), daemon=True)
            for stream, lines in ((self.process.stdout, self.out), (self.process.stderr, self.err))
            if stream is not None
        }
        for thread in self._readers.values():
            thread.start()
        self._sandbox = sandbox
        sandbox.cleanup.enter_context(background.tracking(self._outcome))

    def _outcome(self) -> str | None:
        # Listing all processes at each poll would take the CPU from the job.
        if any(command.is_running for command in [self, *self._sandbox.commands]):
            return None
        if self._sandbox.processes():
            return None
        self._settle()
        return f"exit code {self.process.returncode}:\n{self.shown}"

    def _read(self, stream: Any, lines: list[str]) -> None:
        for line in stream:
            lines.append(line.rstrip("\n"))  # noqa: PERF401 - Other threads read the list while it grows.

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    @property
    def shown(self) -> str:
        """The output so far."""
        if self._log is not None:
            return self._log.read_text(errors="replace")
        return "\n".join([*self.out, *self.err])

    def until(self, text: str, within: float = TIMEOUT) -> None:
        """Wait until the command's output contains the text."""
        with contextlib.suppress(AssertionError):
            until(lambda: text in self.shown or self.process.poll() is not None, text, within)
        if self.process.poll() is not None:
            self._settle()
        assert text in self.shown, f"{text!r} not in\n{self.shown}"

    def wait(self, within: float = TIMEOUT) -> int:
        try:
            code = self.process.wait(within)
        except subprocess.TimeoutExpired:
            raise WaitFailed(f"still running after {within} s:\n{self.shown}") from None
        background.unawaited.discard(self._outcome)
        self._settle()
        return code

    def _settle(self) -> None:
        """Wait for the rest of the output, but only briefly while a descendant holds a pipe."""
        for stream, thread in self._readers.items():
            thread.join(2.0)
            if thread.is_alive():
                hangup = select.poll()
                hangup.register(stream, select.POLLHUP)
                if hangup.poll(0):
                    thread.join(TIMEOUT)

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def force_stop(self) -> None:
        """Press Ctrl-C until `reknit run` reacts, because it ignores an immediate repetition."""

        def has_reacted() -> bool:
            if "killing all processes" in self.shown or not self.is_running:
                return True
            self.signal(signal.SIGINT)
            return False

        until(has_reacted, "a forced stop", every=0.5)

    @property
    def warnings(self) -> list[str]:
        """The warnings so far, except the one that depends on the file system of the tests."""
        lines = self.shown.splitlines()
        return [line for line in lines if "warning" in line and "will not outlive" not in line]


def until_or_exit(
    commands: Collection[Command], condition: Callable[[], object], what: str, every: float = 0.05
) -> None:
    """Poll until a condition holds.

    Fail as soon as all of the commands that could fulfill it have exited.
    """

    def holds() -> object:
        if any(command.is_running for command in commands):
            return condition()
        outcomes = [f"exit code {command.wait()}:\n{command.shown}" for command in commands]
        assert condition(), "\n".join(
            [f"all commands exited while the test was waiting for: {what}", *outcomes]
        )
        return True

    until(holds, what, TIMEOUT, every)


class Sandbox:
    """A working directory and a state directory, and the processes that were started with them.

    A process belongs to the sandbox if it has a tag, or if its REKNIT_HOME starts with `home`. As
    a context manager, the sandbox kills these processes on exit.

    Args:
        log: The default file for the output of all commands, instead of pipes.
    """

    def __init__(self, directory: Path, *, log: Path | None = None) -> None:
        self._log = log
        self.directory = directory
        self.home = directory / "home"
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("REKNIT_", "PET_"))}
        self.env |= {"REKNIT_HOME": str(self.home), "NO_COLOR": "1"}
        path = [self.env.get("PYTHONPATH"), str(SCRIPT_MODULES)]
        self.env["PYTHONPATH"] = os.pathsep.join(filter(None, path))
        self.commands: list[Command] = []
        self.cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clean()

    def script(self, name: str, text: str) -> Path:
        file = self.directory / name
        file.write_text(text)
        return file

    def open(self, gate: str) -> None:
        """Create the file `gate`, which releases the scripts that wait for it."""
        (self.directory / gate).touch()

    def spawn(
        self,
        argv: Sequence[str | Path],
        *,
        env: Mapping[str, str] | None = None,
        variables: Mapping[str, str] | None = None,
        tag: str | None = None,
        stdout: int = subprocess.PIPE,
        log: Path | None = None,
        cwd: Path | None = None,
    ) -> Command:
        """Start any program in a new session.

        Args:
            env: The whole environment. The default is that of the sandbox.
            variables: Additions to the environment.
            tag: A name, such as that of a node, for the process and its descendants.
            log: The file that receives the output.
        """
        environment = dict(self.env if env is None else env)
        environment.update(variables or {})
        if tag is not None:
            environment[_TAG_VARIABLE] = f"{self.home}:{tag}"
        words = [str(word) for word in argv]
        command = Command(self, words, environment, stdout, log=log or self._log, cwd=cwd)
        self.commands.append(command)
        return command

    def start(self, *args: str, wrap: Sequence[str] = (), **options: Any) -> Command:
        """Start a `reknit` command behind the prefix `wrap`. The options are those of `spawn`."""
        return self.spawn([*wrap, *REKNIT, *args], **options)

    def call(
        self, *args: str, code: int | None = 0, within: float = TIMEOUT, **more: Any
    ) -> Command:
        command = self.start(*args, **more)
        got = command.wait(within)
        assert code is None or got == code, f"exit code {got}, not {code}:\n{command.shown}"
        return command

    def json(self, *args: str, code: int | None = 0) -> Any:
        return json.loads("\n".join(self.call(*args, "--json", code=code).out))

    def alive(self, tag: str | None = None) -> list[int]:
        """Return the sorted PIDs of all live processes, or of those with a tag."""
        tagged = f"{_TAG_VARIABLE}={self.home}:"
        if tag is None:
            return find_by_environment(tagged, f"REKNIT_HOME={self.home}")
        return find_by_environment(f"{tagged}{tag}\0")

    def processes(self, tag: str | None = None) -> dict[int, str]:
        """Return the command lines of the live processes by PID."""
        found = {}
        for pid in self.alive(tag):
            with contextlib.suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_bytes()
                found[pid] = words.replace(b"\0", b" ").decode(errors="replace")
        return found

    def pids(self, of: str, tag: str | None = None) -> list[int]:
        """Return the live processes whose command lines contain the text `of`."""
        return [pid for pid, command in self.processes(tag).items() if of in command]

    def kill(self, tag: str) -> float:
        """Kill the processes with a tag, like a power failure, and return the time just before."""
        return kill(*self.alive(tag))

    def assert_no_processes(self, within: float = 60.0) -> None:
        with contextlib.suppress(AssertionError):
            until(lambda: not self.processes(), "all processes to exit", within)
        assert not self.processes(), "processes are still running"

    def terminate(self, grace: float = 10.0) -> None:
        """Send SIGTERM to the commands, and kill all processes that outlast `grace` seconds."""
        for command in self.commands:
            command.signal(signal.SIGTERM)
        with contextlib.suppress(WaitFailed):
            until(lambda: not self.alive(), "all processes to exit", grace, every=0.05)
        self._kill_all()

    def clean(self) -> None:
        """Release the resources in `cleanup`, and kill all processes."""
        try:
            self.cleanup.close()
        finally:
            self._kill_all()

    def _kill_all(self) -> None:
        deadline = time.monotonic() + 10.0
        # A supervisor may have restarted a child meanwhile.
        while (remaining := self.alive()) and time.monotonic() < deadline:
            send_signal(signal.SIGKILL, *remaining)
            time.sleep(0.02)
        for command in self.commands:
            command.process.kill()  # `alive` omits a program that has another state directory.
            command.process.wait(TIMEOUT)


def kill_control_plane(sandbox: Sandbox) -> None:
    """Kill what ``reknit up`` has started: first the supervisor, so that it cannot restart the
    broker.
    """
    [broker] = sandbox.pids("nats-server")
    os.kill(psutil.Process(broker).ppid(), signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        os.kill(broker, signal.SIGKILL)
