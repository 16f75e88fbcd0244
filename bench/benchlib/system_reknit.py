"""Runs reknit in the recovery benchmark."""

from __future__ import annotations

import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace

from benchlib import standbys
from benchlib.fault_injection import FaultResult
from benchlib.job import NAME, BenchJob
from benchlib.step_metrics import recovery_time, restarted_at
from benchlib.system import WorkerProcesses
from harness.hosts import Hosts
from harness.processes import send_signal
from harness.sandbox import Sandbox
from reknit.bus.bus import Received
from reknit.events import (
    AgentLeft,
    DrainRequested,
    ProcessStateChanged,
    RingBroken,
    RingLinked,
    WorkerDying,
    WorkerExited,
    WorkerUnreachable,
    WorldChanged,
)

BY_NODE = ("kill-node", "silent-host", "drain")
"""Faults that affect a whole node. These are benchmarked with one worker per node."""
FAULTS_PER_WORKER = 3
"""Kills per worker before a new run is started.

Consecutive kills of one worker have a restart backoff of 0, 0.5 and 1 s. Further kills would
measure the growing backoff instead of the recovery.
"""
GONE_WITHIN = 60.0


class Reknit(WorkerProcesses):
    """`reknit run` in ring mode.

    For node faults, each node has its own launcher and `reknit up` runs the broker.
    """

    within = 60.0

    def __init__(self, sandbox: Sandbox, event: str, workers: int) -> None:
        super().__init__(sandbox)
        self.event = event
        by_node = event in BY_NODE
        self.faults_per_run = 0 if by_node else FAULTS_PER_WORKER * workers
        self._frozen: set[int] = set()
        self._hosts: Hosts | None = None
        if event == "silent-host":
            self._hosts = sandbox.cleanup.enter_context(Hosts(local=True))
        self.job = BenchJob(
            sandbox,
            "steps_reknit.py",
            self.script_args,
            workers=1 if by_node else workers,
            nodes=workers if by_node else 1,
            flags=["--max-restarts", "1000000"],
            hosts=self._hosts,
        )

    def start(self) -> None:
        """Start all workers."""
        self.job.start()

    def victims(self) -> dict[str, set[int]]:
        """Return the workers, or for node faults the nodes, with their worker PIDs."""
        return (
            {node: self.on_node(node) for node in self.job.nodes}
            if self.event in BY_NODE
            else self.workers()
        )

    def inject(self, victim: str) -> float:
        """Inject the fault, and return the wall-clock time just before that."""
        if self.event == "kill-worker":
            return self.signal(victim, signal.SIGKILL)
        if self.event == "freeze":
            self._frozen = self.workers()[victim]
            return self.signal(victim, signal.SIGSTOP)
        if self.event == "silent-host":
            assert self._hosts is not None
            return self._hosts.link_down(self.job.host_of[victim])
        if self.event == "drain":
            with self.job.connected() as bus:
                at = time.time()
                bus.publish(NAME, DrainRequested(target=victim, reason="benchmark"))
            return at
        return self.job.kill_node(victim)

    def recovered_at(self, _before: set[int], survivors: set[int], at: float) -> float | None:
        """Return the time by which all survivors had completed a step of a newer generation."""
        return recovery_time(self.reader.read(), survivors, at)

    def restore(self, victim: str) -> None:
        """Resume a frozen worker, or replace a lost node.

        The agent itself replaces a killed worker.
        """
        if self.event == "freeze":
            send_signal(signal.SIGCONT, *self._frozen)
        if self.event not in BY_NODE:
            return
        if self.event == "drain":
            self.job.launchers[victim].wait(GONE_WITHIN)
        if self.event == "silent-host":
            assert self._hosts is not None
            self.job.kill_node(victim)
            self._hosts.link_up(self.job.host_of[victim])
        self.job.replace_node(victim)

    def stages(self, faults: list[FaultResult]) -> list[FaultResult]:
        """Add the times of the detection, the membership change and the rebuilt ring."""
        if not faults:
            return faults
        with self.job.listening() as (_bus, log):
            return [replace(fault, stages=stages(log.received, fault.at)) for fault in faults]

    def stop(self) -> None:
        """Stop the job."""
        self.job.terminate()


class Importing(Reknit):
    """Ring mode with a script that also imports transformers, measured with ready standbys."""

    events = ("kill-worker",)
    settings = "the same script, which imports transformers.trainer first"
    imports = ("transformers.trainer",)

    def settle(self) -> None:
        """Wait until the standbys have imported the script's packages."""
        standbys.wait_until_ready(self.job)


class Restarted(Reknit):
    """`reknit run` in restart mode, with the same script as torchrun.

    `args` are further arguments of the script.
    """

    events = ("kill-worker",)
    settings = "defaults, but --max-restarts 1000000; saved every 20 steps"

    def __init__(
        self,
        sandbox: Sandbox,
        event: str,
        workers: int,
        *,
        args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(sandbox, event, workers)
        nodes = len(self.job.nodes)
        self.job = BenchJob(
            sandbox,
            "steps_torchrun.py",
            [*self.script_args, *args],
            workers=workers // nodes,
            nodes=nodes,
            ring=False,
            flags=["--max-restarts", "1000000"],
            env=env,
        )

    def settle(self) -> None:
        """Wait until the standbys have imported the script's packages."""
        standbys.wait_until_ready(self.job)

    def recovered_at(self, before: set[int], _survivors: set[int], at: float) -> float | None:
        """Return the time at which a restarted process first completed a step."""
        return restarted_at(self.reader.read(), before, at)


def stages(log: Sequence[Received], at: float) -> dict[str, float]:
    """Return the seconds from a fault to each recovery stage in the job's event log."""
    found: dict[str, float] = {}
    for received in (r for r in log if r.time > at):
        event, seconds = received.event, round(received.time - at, 4)
        match event:
            case (
                RingBroken()
                | WorkerDying()
                | WorkerExited()
                | WorkerUnreachable()
                | ProcessStateChanged()
                | AgentLeft()
            ):
                found.setdefault("evidence", seconds)
            case WorldChanged() if event.removed and "world" not in found:
                found["world"], generation = seconds, event.generation
            case RingLinked() if "world" in found and event.generation == generation:
                found["linked"] = max(seconds, found.get("linked", 0.0))
            case _:
                pass
    return found
