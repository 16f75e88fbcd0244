"""A real ring mode job that the tests of one module share.

The job runs ``ring_script.py`` and takes steps only while a test waits in `RingJob.wait`. It
therefore cannot finish or run ahead before a fault is injected, however slow the machine is.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import signal
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, TypeVar

import psutil

from support import background
from support.launchers import Command, Sandbox
from support.promises.plain_loop import PlainLoop
from support.promises.workload import ENDLESS
from support.timeouts import TIMEOUT

T = TypeVar("T")
Json = dict[str, Any]

JOB = "promises"
SCRIPT = Path(__file__).with_name("ring_script.py")

WORKER_LOST_ALERT = "worker-lost"
WORKER_DIVERGED_ALERT = "worker-diverged"
CHECKPOINT_FAILED_ALERT = "checkpoint-failed"


@dataclasses.dataclass(frozen=True)
class Worker:
    """One worker process. Its replacement has the same name and a different PID."""

    name: str
    node: str
    pid: int


@dataclasses.dataclass(frozen=True)
class Mark:
    """A point in the history of a job."""

    events: frozenset[tuple[str, int]] = frozenset()  # The latest event in the event log.
    records: int = 0  # The number of records that the script has written.


START = Mark()


def members(world: Json) -> list[Worker]:
    """Return the workers of a ``world.changed`` event, sorted by name."""
    workers = [
        Worker(member["worker"], member["node"], member["pid"]) for member in world["members"]
    ]
    return sorted(workers, key=lambda worker: worker.name)


def kill(*pids: int) -> None:
    """Kill processes at once: none of them runs after the first one has died."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)


class RingJob:
    """Starts the nodes of a job, injects faults, and reads the job's events and the script's
    records.
    """

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.launchers: dict[str, Command] = {}
        self.reference = PlainLoop()
        self._gate = sandbox.script("gate", "")
        for name in ("faults", "records"):
            (sandbox.directory / name).mkdir()
        self._records: list[Json] = []
        self._offsets: dict[Path, int] = {}
        # The sample ledger has its own sequence numbers.
        self._events: dict[tuple[str, int], Json] = {}
        self._follower: Command | None = None
        self._timed_out = False

    def start_node(self, node: str, *flags: str, epochs: int = ENDLESS, **options: Any) -> Command:
        """Start a launcher. The options are those of `Sandbox.start`."""
        # A worker that a test pauses must not be evicted as stuck.
        arguments = (
            "--job",
            JOB,
            "--node",
            node,
            "--stuck-after",
            "600",
            *flags,
            str(SCRIPT),
            str(epochs),
        )
        self.launchers[node] = self.sandbox.start("run", *arguments, **options)
        return self.launchers[node]

    def follow_events(self) -> None:
        """Wait until the job trains, and then follow its event log."""
        self.stop_following()
        since = self.mark()
        self.wait(lambda: self.steps(since), "the first step")
        self._follower = self.sandbox.start("events", "--job", JOB, "--follow", "--json")

    def stop_following(self) -> None:
        if self._follower is not None:
            self._follower.process.kill()
            self._follower.wait()
            self._follower = None

    def read_events(self) -> None:
        """Read the whole event log of a job that has ended."""
        self.stop_following()
        self._events = {
            (row["event"]["kind"], row["seq"]): row["event"] for row in self.json("events")
        }

    # Observations

    def mark(self) -> Mark:
        self._refresh()
        return Mark(frozenset(self._events), len(self._records))

    def events(self, kind: str, since: Mark = START, **fields: Any) -> list[Json]:
        """Return the events of one kind whose fields have the given values."""
        later = (event for key, event in self._events.items() if key not in since.events)
        return [
            event for event in later if event["kind"] == kind and fields.items() <= event.items()
        ]

    def records(self, kind: str, since: Mark = START, **fields: Any) -> list[Json]:
        """Return the script's records of one kind whose fields have the given values."""
        wanted = {"kind": kind, **fields}.items()
        return [record for record in self._records[since.records :] if wanted <= record.items()]

    def steps(self, since: Mark = START, **fields: Any) -> list[Json]:
        return self.records("step", since, **fields)

    def _refresh(self) -> None:
        for file in (self.sandbox.directory / "records").iterdir():
            with file.open("rb") as stream:
                stream.seek(self._offsets.get(file, 0))
                complete, newline, _ = stream.read().rpartition(b"\n")
            self._offsets[file] = self._offsets.get(file, 0) + len(complete + newline)
            self._records += map(json.loads, complete.splitlines())
        while self._follower is not None and self._follower.out:
            row = json.loads(self._follower.out.pop(0))
            self._events[row["event"]["kind"], row["seq"]] = row["event"]

    # Progress

    def wait(self, condition: Callable[[], T | None], what: str) -> T:
        """Let the job take steps, one at a time, until the condition returns a true value.

        Return that value.
        """
        assert not self._timed_out, "an earlier test of this job timed out"
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            outcomes = background.outcomes_if_all_exited()
            self._refresh()
            if value := condition():
                return value
            assert not outcomes, "\n".join(
                [f"all programs exited while the test was waiting for: {what}", *outcomes]
            )
            completed = max((record["step"] + 1 for record in self.steps()), default=0)
            os.truncate(self._gate, max(completed + 1, self._gate.stat().st_size))
            time.sleep(0.12)
        self._timed_out = True
        output = [line for launcher in self.launchers.values() for line in launcher.err[-40:]]
        raise AssertionError("\n".join([f"timed out waiting for {what}", *output]))

    def wait_for_event(self, kind: str, since: Mark, **fields: Any) -> Json:
        return self.wait(lambda: self.events(kind, since, **fields), f"{kind} with {fields}")[0]

    def wait_for_steps(self, workers: Collection[Worker]) -> None:
        """Wait until each of the workers has completed three more steps."""
        since = self.mark()
        self.wait(
            lambda: all(len(self.steps(since, pid=each.pid)) >= 3 for each in workers),
            f"steps of {workers}",
        )

    def wait_for_ring(self, size: int) -> list[Worker]:
        """Wait until the ring has this size and each member has computed in three more steps.

        Return the members.
        """
        since = self.mark()

        def training_members() -> list[Worker] | None:
            worlds = self.events("world.changed")
            if not worlds or len(worlds[-1]["members"]) != size:
                return None
            steps = self.steps(since, generation=worlds[-1]["generation"])
            pids = [record["pid"] for record in steps if record["micro_batches"]]
            workers = members(worlds[-1])
            return workers if all(pids.count(worker.pid) >= 3 for worker in workers) else None

        return self.wait(training_members, f"a ring of {size} workers")

    def wait_for_exit(self, command: Command) -> int:
        self.wait(lambda: command.process.poll() is not None, f"the exit of {command.process.args}")
        return command.wait()

    # Actions

    def call(self, *args: str, code: int = 0) -> Command:
        """Run a reknit command on this job, which keeps training meanwhile."""
        command = self.sandbox.start(*args, "--job", JOB)
        assert self.wait_for_exit(command) == code, command.shown
        return command

    def json(self, *args: str, code: int = 0) -> Any:
        """Return the output of a command that inspects this job."""
        command = self.sandbox.call(*args, "--job", JOB, "--json", code=code, within=TIMEOUT)
        return json.loads("\n".join(command.out))

    @contextlib.contextmanager
    def fault(self, name: str, target: str | int) -> Iterator[None]:
        """Activate one of the faults of ``ring_script.py``."""
        file = self.sandbox.script(f"faults/{name}.{target}", "")
        try:
            yield
        finally:
            file.unlink(missing_ok=True)

    @contextlib.contextmanager
    def paused(self, worker: Worker) -> Iterator[int]:
        """Pause a worker in a micro-batch, so that the current step cannot be committed.

        Yield the step's index.
        """
        since = self.mark()
        with self.fault("pause", worker.name):
            yield self.wait(
                lambda: self.records("paused", since, pid=worker.pid), f"{worker} to pause"
            )[0]["step"]

    def kill_during_step(self, *victims: Worker) -> int:
        """Kill workers in the middle of a step, and return the step's index."""
        with self.paused(victims[0]) as step:
            kill(*(victim.pid for victim in victims))
        return step

    def kill_node(self, node: str) -> None:
        """Kill a launcher and all its descendants."""
        launcher = self.launchers[node]
        kill(
            launcher.pid,
            *(child.pid for child in psutil.Process(launcher.pid).children(recursive=True)),
        )
        launcher.wait()

    # Assertions

    def assert_bitwise_identical(
        self, since: Mark = START, *, corrupted: Worker | None = None
    ) -> None:
        """Assert that every step gave the weights of the plain loop, in every process except a
        corrupted one.
        """
        self._refresh()
        steps = [
            record
            for record in self.steps(since)
            if corrupted is None or record["pid"] != corrupted.pid
        ]
        assert steps
        assert [
            record
            for record in steps
            if record["digest"] != self.reference.digest_after(record["step"])
        ] == []

    def assert_nothing_lost(
        self, since: Mark, survivors: Collection[Worker], corrupted: Worker | None = None
    ) -> None:
        """Assert that the surviving processes are still training, and have neither repeated nor
        skipped a step.
        """
        self.wait_for_steps(survivors)
        for survivor in survivors:
            indices = [record["step"] for record in self.steps(since, pid=survivor.pid)]
            assert indices == list(range(indices[0], indices[-1] + 1)), survivor
        assert self.events("checkpoint.restored", since) == []
        self.assert_bitwise_identical(since, corrupted=corrupted)

    def assert_ledger_verifies(self) -> None:
        proof = self.json("ledger", "verify")
        assert proof["ok"], proof
        assert proof["steps"] > 0


@contextlib.contextmanager
def ring_job(directory: Path) -> Iterator[RingJob]:
    """Yield a job that has no nodes yet, and kill all its processes afterwards."""
    sandbox = Sandbox(directory)
    sandbox.env["OMP_NUM_THREADS"] = "1"
    try:
        yield RingJob(sandbox)
    finally:
        sandbox.clean()
