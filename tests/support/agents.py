"""Runs a real agent against a real broker, and kills the agent and its descendants after the
test.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal, TypeVar

import psutil

from harness.sandbox import PRELOAD_VARIABLE, WITHOUT_TORCH
from harness.waiting import TIMEOUT, until
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.child_process_env import AGENT, AgentContext, Endpoint, to_env
from reknit.events import (
    Event,
    JobFinished,
    JobSubmitted,
    Member,
    RunConfiguration,
    TargetsSet,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

E = TypeVar("E")
PRELOAD_DIRECTORY = Path(__file__).with_name("agent_preload")


def alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


class AgentUnderTest:
    """An agent process that belongs to a job with a unique name."""

    def __init__(self, endpoint: Endpoint, directory: Path, source: str, **fields: object) -> None:
        self.directory = directory
        self.endpoint = endpoint
        self.script = directory / "script.py"
        self.script.write_text(textwrap.dedent(source))
        self.out = directory / "agent.out"
        self.err = directory / "agent.err"
        values: dict[str, object] = {
            "endpoint": endpoint,
            "job": f"j{os.getpid()}-{time.monotonic_ns()}",
            "run": "run1",
            "node": "w0",
            "nproc": 1,
            "script": str(self.script),
            "log_dir": str(directory / "logs"),
            # A test that needs one of these periods to expire passes a shorter one.
            "grace": TIMEOUT / 4,
            "evict_grace": TIMEOUT / 4,
        }
        self.context = AgentContext(**(values | fields))  # type: ignore[arg-type]
        self.job = self.context.job
        self.process: subprocess.Popen[bytes] | None = None
        self._seen: set[int] = set()
        self._bus: BusThread | None = None

    def start(self, env: dict[str, str] | None = None, stdout: int | None = None) -> AgentUnderTest:
        env = os.environ | {AGENT: to_env(self.context)} | WITHOUT_TORCH | (env or {})
        env[PRELOAD_VARIABLE] += ",counts_as_joined"
        env["PYTHONPATH"] = os.pathsep.join(
            filter(None, (env.get("PYTHONPATH"), str(PRELOAD_DIRECTORY)))
        )
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", "reknit.worker.agent"],
            env=env,
            stdout=self.out.open("ab") if stdout is None else stdout,
            stderr=self.err.open("ab"),
            stdin=subprocess.DEVNULL,
            cwd=self.directory,
            start_new_session=True,
        )
        return self

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def descendants(self) -> list[psutil.Process]:
        """Return the agent's descendants, and remember them so that `end` can also kill orphans."""
        try:
            found = psutil.Process(self.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            return []
        self._seen.update(p.pid for p in found)
        return found

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def wait(self, seconds: float = TIMEOUT) -> int:
        assert self.process is not None
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the agent did not exit\n{self.output()}") from None

    def output(self) -> str:
        """Return the agent's stdout followed by its stderr."""
        return self.out.read_text(errors="replace") + self.err.read_text(errors="replace")

    def _until(self, condition: Callable[[], E | None], what: str, seconds: float) -> E:
        def holds() -> E | None:
            code = None if self.process is None else self.process.poll()
            value = condition()
            # After a kill, another process still reports the agent's death.
            assert value or code is None or code < 0, (
                f"the agent exited with code {code} before {what}"
            )
            return value

        try:
            return until(holds, what, seconds)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.output()}") from None

    def wait_for_output(self, text: str, seconds: float = TIMEOUT) -> None:
        self._until(lambda: text in self.output(), f"{text!r} in the agent's output", seconds)

    def log(self, worker: str = "w0-0") -> str:
        file = self.directory / "logs" / f"{worker}.log"
        return file.read_text(errors="replace") if file.exists() else ""

    @property
    def bus(self) -> BusThread:
        """The test's connection to the broker, opened on first use."""
        if self._bus is None:
            self._bus = BusThread(self.endpoint, "test")
            self._bus.start()
        return self._bus

    def publish(self, *events: Event) -> None:
        for event in events:
            self.bus.publish(self.job, event)

    def submit(self) -> AgentUnderTest:
        self.publish(JobSubmitted(run=self.context.run, script=str(self.script)))
        return self

    def events(self, kind: type[E]) -> list[E]:
        """Return all events of the given type that are in the job's event log."""
        found = until(self._backlog, "a reply from the broker")
        return [r.event for r in found if isinstance(r.event, kind)]

    def _backlog(self) -> list[Received]:
        # An empty result means that the broker is down, because the event log always contains the
        # submission.
        with contextlib.suppress(ControlPlaneUnreachable):
            return self.bus.call(lambda bus: bus.backlog(job=self.job), timeout=TIMEOUT)
        return []

    def event(self, kind: type[E], number: int = 1, seconds: float = TIMEOUT) -> E:
        """Wait until `number` events of the given type exist, and return the last of them."""
        return self._until(
            lambda: (self.events(kind) + [None] * number)[number - 1],
            f"{number} {kind.__name__}",
            seconds,
        )

    def started(self, number: int = 1) -> WorkerStarted:
        return self.event(WorkerStarted, number)

    def register(self, started: WorkerStarted) -> Member:
        """Publish the registration that a worker sends once it is ready, and return the worker as a
        member.
        """
        self.publish(
            WorkerRegistered(
                worker=started.worker,
                incarnation=started.incarnation,
                node=started.node,
                run=self.context.run,
                pid=started.pid,
                address="127.0.0.1:1",
                terms=RunConfiguration(slots=1, micro_batch=1, samples=1, epochs=1, seed=0),
            )
        )
        return Member(
            worker=started.worker,
            incarnation=started.incarnation,
            node=started.node,
            pid=started.pid,
            address="127.0.0.1:1",
        )

    def targets(self, **targets: int) -> None:
        """Publish the target number of workers per node, in place of the membership service."""
        self.publish(TargetsSet(run=self.context.run, targets=targets, reason="the test says so"))

    def world(self, generation: int, *members: Member) -> None:
        """Publish a membership change, in place of the membership service."""
        self.publish(
            WorldChanged(
                generation=generation,
                run=self.context.run,
                status="running",
                members=members,
                reason="the test says so",
            )
        )

    def finished(
        self, outcome: Literal["completed", "failed", "stopped"], reason: str = "", root: str = ""
    ) -> None:
        """Publish the event that finishes the run."""
        self.publish(
            JobFinished(run=self.context.run, outcome=outcome, reason=reason, root_worker=root)
        )

    def end(self) -> None:
        """Kill the agent and all descendants that have been observed."""
        self.descendants()
        if self._bus is not None:
            self._bus.close(0.0)
            self._bus = None
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        # Let the subreaper clean up first. Only it can kill processes that were forked after the
        # last scan.
        give_up = time.monotonic() + 5.0
        while any(map(alive, self._seen)) and time.monotonic() < give_up:
            time.sleep(0.01)
        for pid in self._seen:
            with contextlib.suppress(ProcessLookupError, psutil.NoSuchProcess):
                if "test" not in psutil.Process(pid).name():
                    os.kill(pid, signal.SIGKILL)


@contextlib.contextmanager
def agent(
    endpoint: Endpoint, directory: Path, source: str, **fields: object
) -> Iterator[AgentUnderTest]:
    """Yield an agent that has not been started, and kill it on exit."""
    instance = AgentUnderTest(endpoint, directory, source, **fields)
    try:
        yield instance
    finally:
        instance.end()
