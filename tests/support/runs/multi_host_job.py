"""A ring mode job with one worker per host and the control plane on a separate host.

Each host is a network namespace (see `harness.hosts`). Each worker logs a digest of its state after
every step (see `step_notes.py`), so a wrong bit shows in the step that caused it, even if the run
never finishes.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from harness.events import Event
from harness.hosts import Host, Hosts, NoHosts
from harness.job import CONTROL_PLANE, Job
from harness.sandbox import Sandbox
from harness.state_directory import endpoint_file
from harness.step_log import Step, StepLog
from support.runs.step_notes import SCRIPT, assert_matches_baseline

JOB = "t"
MICRO_BATCH_SECONDS = 0.1
"""The script sleeps this long per micro-batch, so that faults hit in mid-step and the job needs
little CPU time.
"""


@contextlib.contextmanager
def network(mbit: float | None = None) -> Iterator[Hosts]:
    """Create an empty network, or skip the test if this machine does not allow namespaces."""
    with contextlib.ExitStack() as stack:
        try:
            hosts = stack.enter_context(Hosts(mbit=mbit))
        except NoHosts as error:
            pytest.skip(str(error))
        yield hosts


@contextlib.contextmanager
def multi_host_job(directory: Path, nodes: str, *flags: str) -> Iterator[MultiHostJob]:
    """Yield a job that has not started yet, with one node per letter of ``nodes``, and kill it
    afterwards.
    """
    with network() as hosts, Sandbox(directory) as sandbox:
        yield MultiHostJob(sandbox, hosts, nodes, flags)


class MultiHostJob(Job):
    """Starts the job's processes, and observes its steps and events.

    All times are those of `time.time`.
    """

    def __init__(
        self, sandbox: Sandbox, hosts: Hosts, nodes: Collection[str], flags: tuple[str, ...]
    ) -> None:
        super().__init__(sandbox, JOB)
        self.variables["OMP_NUM_THREADS"] = "1"
        self.hosts = hosts
        self.pace = MICRO_BATCH_SECONDS
        self.nodes = list(nodes)
        self.workers = {f"{node}-0" for node in nodes}
        self._flags = flags
        self._step_log = StepLog(sandbox.directory / "steps")
        (sandbox.directory / "steps").mkdir()
        sandbox.script("train.py", SCRIPT)
        sandbox.script("secret", "correct horse battery staple").chmod(0o600)
        for name in (CONTROL_PLANE, *nodes):
            self.host_of[name] = hosts.add(name)
            self.home(name).mkdir(parents=True)

    # Processes

    def host(self, name: str) -> Host:
        """Return the host of a node or worker."""
        return self.hosts.hosts[name.partition("-")[0]]

    def home(self, node: str) -> Path:
        return self.sandbox.home / node

    def start(self) -> None:
        """Start the control plane and all nodes, without waiting for the first step."""
        self.start_control_plane()
        for node in self.nodes:
            self.start_node(node)

    def start_control_plane(self) -> None:
        """Start the broker and the services. After a restart, the broker uses its previous port."""
        if os.environ.get("REKNIT_TEST_SECURED"):
            init = self.start_command(CONTROL_PLANE, "secure", "init")
            assert init.wait() == 0, init.shown
        self.up(address=self.host(CONTROL_PLANE).address)

    def start_node(self, node: str) -> None:
        endpoint = endpoint_file(self.home(CONTROL_PLANE))
        flags = (
            f"--nnodes=1:{len(self.nodes)}",
            f"--nats={endpoint}",
            *self._flags,
        )
        script = ("train.py", "steps", str(self.pace), "100000", "-1")
        self.launch("--ring", "--secret-file=secret", *flags, *script, node=node)

    def worker_pids(self) -> dict[str, int]:
        """Return the process that completed each worker's latest step."""
        return {worker: step.pid for worker, step in self._step_log.latest_by_worker().items()}

    # Steps and events

    def steps(self, since: float = 0.0) -> list[Step]:
        return [step for step in self._step_log.read() if step.time > since]

    def generation(self, at: float) -> int:
        """Return the latest generation that had completed a step at the given time."""
        return max((step.generation for step in self.steps() if step.time <= at), default=0)

    def _update_events(self) -> None:
        # The follower exits if the job does not exist yet. Some tests kill it and delete the log.
        if not self.event_log.is_following:
            self.event_log.clear()
            self.event_log.follow()

    def world(self) -> Event:
        """Return the latest running membership.

        It is at least as recent as the latest completed step.
        """
        generation = self.generation(time.time())
        return self.wait_for(
            lambda: [w for w in self.worlds() if w["generation"] >= generation],
            f"generation {generation}",
        )[-1]

    def ring(self) -> list[str]:
        """Return the workers in ring order."""
        return [member["worker"] for member in self.world()["members"]]

    def incarnations(self) -> dict[str, int]:
        return {member["worker"]: member["incarnation"] for member in self.world()["members"]}

    def evicted(self, since: float) -> set[str]:
        self.world()  # Waits for the events to catch up with the steps.
        return {
            worker for world in self.events("world.changed", since) for worker in world["removed"]
        }

    # Waiting

    def describe(self) -> str:
        latest = self._step_log.latest_by_worker().values()
        steps = [f"{step}, {time.time() - step.time:.0f} s ago" for step in latest]
        return "\n".join([*steps, super().describe()])

    def wait_until_training(self, workers: Collection[str] | None = None) -> None:
        """Wait until exactly these workers, by default all, are members and have each computed part
        of a new step.
        """
        since, wanted = time.time(), set(workers or self.workers)

        def training() -> bool:
            worlds = self.worlds()
            if not worlds or {member["worker"] for member in worlds[-1]["members"]} != wanted:
                return False
            return {
                s.worker
                for s in self.steps(since)
                if s.slots and s.generation == worlds[-1]["generation"]
            } == wanted

        # Avoids restarting `reknit events` while the nodes start.
        self.wait_for(self.steps, "the first step")
        self.wait_for(training, f"{sorted(wanted)} train together")

    def wait_for_steps(self, workers: Collection[str], count: int) -> None:
        """Wait until each of the workers has completed ``count`` more steps.

        This does not need the broker.
        """
        since = time.time()
        self.wait_for(
            lambda: all(
                sum(step.worker == worker for step in self.steps(since)) >= count
                for worker in workers
            ),
            f"{count} more steps of {sorted(workers)}",
        )

    def wait_for_recovery(self, fault_at: float, workers: Collection[str]) -> float:
        """Wait until each of the workers has completed a step in a new generation, and return the
        time this took.
        """
        before = self.generation(fault_at)

        def first_steps() -> list[float]:
            steps = [step for step in self.steps(fault_at) if step.generation > before]
            times = [
                min((step.time for step in steps if step.worker == worker), default=0.0)
                for worker in workers
            ]
            return times if all(times) else []

        return (
            max(self.wait_for(first_steps, f"steps of {sorted(workers)} after generation {before}"))
            - fault_at
        )

    # Assertions

    @contextlib.contextmanager
    def recovers(self, *, restarted: Collection[str] = ()) -> Iterator[float]:
        """Check the outcome of a fault that the body injects and then reverts.

        Yields the start time.

        All workers must train together afterwards. Exactly the workers in ``restarted`` must have
        been removed in between, and be new processes.
        """
        pids, incarnations, since = self.worker_pids(), self.incarnations(), time.time()
        yield since
        self.wait_until_training()
        removed = set(restarted)
        assert self.evicted(since) == removed
        assert {
            worker for worker, pid in self.worker_pids().items() if pid != pids[worker]
        } == removed
        assert all(self.incarnations()[worker] > incarnations[worker] for worker in removed)

    def assert_bitwise_identical(self) -> None:
        """Stop the job, and compare the state after every step with that of a single process
        without failures.
        """
        self.stop()
        assert_matches_baseline(self._step_log, self.sandbox.directory)
