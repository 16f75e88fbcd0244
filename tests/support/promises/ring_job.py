"""A real ring mode job that the tests of one module share.

The job runs ``ring_script.py`` and takes steps only while a test waits in `RingJob.wait_for`. It
therefore cannot finish or run ahead before a fault is injected, however slow the machine is.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any, TypeVar

from harness.job import Job
from harness.processes import kill
from harness.sandbox import Command, Sandbox
from harness.step_log import JsonLines
from harness.waiting import TIMEOUT, WaitFailed
from support.promises.plain_loop import PlainLoop
from support.promises.workload import ENDLESS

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

    events: int = 0  # The number of events that have been received.
    records: int = 0  # The number of records that the script has written.


START = Mark()


def members(world: Json) -> list[Worker]:
    """Return the workers of a ``world.changed`` event, sorted by name."""
    workers = [
        Worker(member["worker"], member["node"], member["pid"]) for member in world["members"]
    ]
    return sorted(workers, key=lambda worker: worker.name)


class RingJob(Job):
    """A job of ``ring_script.py``, with that script's faults and records."""

    def __init__(self, sandbox: Sandbox) -> None:
        super().__init__(sandbox, JOB)
        self.reference = PlainLoop()
        self._gate = sandbox.script("gate", "")
        for name in ("faults", "records"):
            (sandbox.directory / name).mkdir()
        self._records: list[Json] = []
        self._record_files = JsonLines(sandbox.directory / "records", "*")
        self._timed_out = False

    def start_node(self, node: str, *flags: str, epochs: int = ENDLESS, **options: Any) -> Command:
        """Start a launcher. The options are those of `Sandbox.start`."""
        # A worker that a test pauses must not be evicted as stuck.
        return self.launch("--stuck-after=600", *flags, SCRIPT, str(epochs), node=node, **options)

    def follow_events(self) -> None:
        """Wait until the job trains, and then follow its event log."""
        self.event_log.stop_following()
        since = self.mark()
        self.wait_for(lambda: self.steps(since), "the first step")
        self.event_log.follow()

    # Observations

    def mark(self) -> Mark:
        self._refresh()
        return Mark(self.event_log.count(), len(self._records))

    def events(self, kind: str, since: Mark = START, **fields: Any) -> list[Json]:
        """Return the events of one kind whose fields have the given values."""
        return [row["event"] for row in self.event_log.rows(kind, since.events, **fields)]

    def records(self, kind: str, since: Mark = START, **fields: Any) -> list[Json]:
        """Return the script's records of one kind whose fields have the given values."""
        wanted = {"kind": kind, **fields}.items()
        return [record for record in self._records[since.records :] if wanted <= record.items()]

    def steps(self, since: Mark = START, **fields: Any) -> list[Json]:
        return self.records("step", since, **fields)

    def _refresh(self) -> None:
        self._records += self._record_files.read_new()

    # Progress

    def wait_for(
        self,
        condition: Callable[[], T | None],
        what: str,
        seconds: float = TIMEOUT,
        every: float = 0.12,
    ) -> T:
        """Let the job take steps, one at a time, until the condition holds. Return its value."""
        assert not self._timed_out, "an earlier test of this job timed out"

        def check_or_allow_step() -> T | None:
            self._refresh()
            if value := condition():
                return value
            completed = max((record["step"] + 1 for record in self.steps()), default=0)
            os.truncate(self._gate, max(completed + 1, self._gate.stat().st_size))
            return None

        try:
            return super().wait_for(check_or_allow_step, what, seconds, every)
        except WaitFailed:
            self._timed_out = not self.has_ended()
            raise

    def wait_for_steps(self, workers: Collection[Worker]) -> None:
        """Wait until each of the workers has completed three more steps."""
        since = self.mark()
        self.wait_for(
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

        return self.wait_for(training_members, f"a ring of {size} workers")

    # Actions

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
            yield self.wait_for(
                lambda: self.records("paused", since, pid=worker.pid), f"{worker} to pause"
            )[0]["step"]

    def kill_during_step(self, *victims: Worker) -> int:
        """Kill workers in the middle of a step, and return the step's index."""
        with self.paused(victims[0]) as step:
            kill(*(victim.pid for victim in victims))
        return step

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


@contextlib.contextmanager
def ring_job(directory: Path) -> Iterator[RingJob]:
    """Yield a job that has no nodes yet, and kill all its processes afterwards."""
    with Sandbox(directory) as sandbox:
        sandbox.env["OMP_NUM_THREADS"] = "1"
        yield RingJob(sandbox)
