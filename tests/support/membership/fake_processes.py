"""Fake workers and agents that publish the same events as real ones."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from typing import Any

from reknit.events import (
    AgentJoined,
    AgentLeft,
    DrainRequested,
    Event,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    RingBroken,
    RunConfiguration,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

TERMS = RunConfiguration(
    slots=8,
    micro_batch=4,
    samples=320,
    epochs=1,
    seed=0,
    parameters=("w float32 4x2",),
    numerics={"t": "1"},
)


@dataclasses.dataclass
class FakeWorker:
    """The observable state of one fake worker process."""

    worker: str
    node: str
    incarnation: int
    pid: int
    address: str
    client_id: int
    sends_heartbeats: bool = True
    generation: int | None = None
    """The generation in its heartbeats, if the worker has not noticed the latest one."""
    phase: str = "compute"
    step: int = 0
    in_phase: float = 0.0
    step_seconds: float = 0.1
    probe_result: str = "open"
    """Result of a TCP probe of the worker's address: "open", "refused" or "silent"."""
    probe_seconds: float = 0.002
    """Delay in seconds before a refused probe appears in the event log."""


class FakeProcesses:
    """Worker and agent actions for tests.

    `FakeCluster` adds the event log, the services and the clock.

    Attributes:
        workers: Maps each worker ID to its latest process.
        nodes: Maps each node name to whether its agent is running.
        sync_seconds: Time that a joining worker takes to sync state after it registers. If None,
            the worker does not sync until the test calls `caught_up`.
        holders: Incarnations that actually have the training state, regardless of what the service
            believes.
    """

    log: list[tuple[int, Event, str]]
    worlds: list[WorldChanged]
    world: WorldChanged
    publish: Callable[..., bool]
    later: Callable[..., None]
    run: Callable[[float], None]

    def __init__(self) -> None:
        self.workers: dict[str, FakeWorker] = {}
        self.nodes: dict[str, bool] = {}
        self.sync_seconds: float | None = 0.0
        self.holders: set[tuple[str, int]] = set()
        self._numbers = itertools.count(1)
        self._client = itertools.count(101)

    def submit(self, run: str = "run1", **spec: Any) -> None:
        values: dict[str, Any] = {"max_nodes": 8, "last_call": 3.0, "script": "train.py", **spec}
        self.publish(JobSubmitted(run=run, **values))

    @property
    def run_id(self) -> str:
        return next(e.run for _, e, _ in reversed(self.log) if isinstance(e, JobSubmitted))

    def node(self, name: str, nproc: int = 1) -> None:
        self.nodes[name] = True
        self.publish(
            AgentJoined(
                node=name,
                run=self.run_id,
                host="127.0.0.1",
                pid=1,
                nproc=nproc,
                client_id=next(self._client),
                gossip_address=f"{name}:7000",
            )
        )

    def start(self, worker: str, incarnation: int = 1, node: str | None = None) -> FakeWorker:
        node = node or worker.rpartition("-")[0] or f"node-{worker}"
        if node not in self.nodes:
            self.node(node)
        number = next(self._numbers)
        proc = FakeWorker(
            worker,
            node,
            incarnation,
            100 + number,
            f"127.0.0.1:{4000 + number}",
            next(self._client),
        )
        self.publish(WorkerStarted(worker=worker, incarnation=incarnation, node=node, pid=proc.pid))
        return proc

    def register(
        self, worker: str, incarnation: int = 1, node: str | None = None, **changes: Any
    ) -> FakeWorker:
        proc = self.start(worker, incarnation, node)
        self.workers[worker] = proc
        self.reregister(worker, **changes)
        return proc

    def sync(self, proc: FakeWorker) -> None:
        """Sync a worker's state once it is in a running ring with a state source."""
        worker_key = (proc.worker, proc.incarnation)
        if (
            self.workers.get(proc.worker) is not proc
            or not proc.sends_heartbeats
            or worker_key in self.holders
        ):
            return
        if self.state_sources() and worker_key in self.incarnations_of(self.world):
            self.caught_up(proc.worker)
        else:
            self.later(0.05, lambda: self.sync(proc))

    def state_sources(self) -> set[tuple[str, int]]:
        """Return the live incarnations that have the training state and are members of a running
        ring.
        """
        if not self.worlds or self.world.status != "running":
            return set()
        alive = {(b.worker, b.incarnation) for b in self.workers.values() if b.sends_heartbeats}
        return self.incarnations_of(self.world) & self.holders & alive

    @staticmethod
    def incarnations_of(world: WorldChanged) -> set[tuple[str, int]]:
        return {(m.worker, m.incarnation) for m in world.members}

    def caught_up(self, worker: str) -> None:
        """Publish that a worker has received the training state."""
        proc = self.workers[worker]
        self.holders.add((worker, proc.incarnation))
        generation = self.world.generation if self.worlds else 0
        self.publish(
            WorkerCaughtUp(
                worker=worker,
                incarnation=proc.incarnation,
                generation=generation,
                step=self.step,
                seconds=0.1,
            )
        )

    @property
    def step(self) -> int:
        """The number of committed steps."""
        return max((e.last + 1 for _, e, _ in self.log if isinstance(e, StepsCommitted)), default=0)

    def reregister(self, worker: str, **changes: Any) -> None:
        """Publish a registration for an existing worker process, with optional field overrides."""
        proc = self.workers[worker]
        values: dict[str, Any] = {
            "worker": worker,
            "incarnation": proc.incarnation,
            "node": proc.node,
            "run": self.run_id,
            "pid": proc.pid,
            "address": proc.address,
            "terms": TERMS,
            "client_id": proc.client_id,
            **changes,
        }
        proc.incarnation = values["incarnation"]
        self.publish(WorkerRegistered(**values))
        if self.sync_seconds is not None:
            self.later(self.sync_seconds, lambda: self.sync(proc))

    def start_run(self, *workers: str) -> WorldChanged:
        """Register the given workers and wait for the first running membership."""
        for worker in workers:
            self.register(worker)
        self.run(4.0)
        assert self.world.status == "running", self.world
        return self.world

    def kill(self, worker: str, *, silent: bool = False) -> None:
        """Kill a worker process. Its agent reports the exit unless `silent` is set."""
        proc = self.workers[worker]
        proc.sends_heartbeats, proc.probe_result = False, "refused"
        if not silent:
            self.exited(worker)

    def exited(self, worker: str, code: int = -9, **more: Any) -> None:
        proc = self.workers[worker]
        proc.sends_heartbeats, proc.probe_result = False, "refused"
        self.publish(
            WorkerExited(
                worker=worker,
                incarnation=proc.incarnation,
                node=proc.node,
                pid=proc.pid,
                code=code,
                **more,
            )
        )

    def dies(
        self,
        worker: str,
        exit_after: float | None = 0.03,
        *,
        expected: bool = False,
        others: tuple[str, ...] = (),
    ) -> None:
        """Report that a worker is exiting, and report its exit after `exit_after` seconds (never if
        None).
        """
        proc = self.workers[worker]
        proc.sends_heartbeats, proc.probe_result = False, "refused"
        dying = WorkerDying(
            worker=worker,
            incarnation=proc.incarnation,
            node=proc.node,
            pid=proc.pid,
            expected=expected,
            others={other: self.workers[other].pid for other in others},
        )
        self.publish(dying)
        if exit_after is not None:
            exited = WorkerExited(
                worker=worker,
                incarnation=proc.incarnation,
                node=proc.node,
                pid=proc.pid,
                code=-9,
                expected=expected,
            )
            self.later(exit_after, lambda: self.publish(exited) and None)

    def failed(self, worker: str, error: str = "ValueError: boom", step: int = 0) -> None:
        """Fail a worker with an exception, given as the last line of its traceback."""
        proc = self.workers[worker]
        error_type = error.partition(":")[0].rpartition(".")[2]
        self.publish(
            WorkerFailed(
                worker=worker,
                incarnation=proc.incarnation,
                error=error,
                traceback=f"Traceback:\n  x\n{error}\n",
                step=step,
                error_type=error_type,
                usage_error=error_type == "UsageError",
            )
        )
        self.exited(worker, code=1)

    def leaving(self, worker: str) -> None:
        self.publish(WorkerLeaving(worker=worker, incarnation=self.workers[worker].incarnation))

    def idle(self, worker: str) -> None:
        self.publish(
            WorkerLeaving(worker=worker, incarnation=self.workers[worker].incarnation, idle=True)
        )

    def scale(self, workers: int) -> None:
        self.publish(JobScaled(workers=workers))

    def drain(self, target: str) -> None:
        self.publish(DrainRequested(target=target))

    def stop(self, *, at_once: bool = False) -> None:
        self.publish(JobStopRequested(at_once=at_once))

    def finished(
        self,
        worker: str,
        step: int = 9,
        generation: int | None = None,
        *,
        nan_parameter: str = "",
        interrupted: bool = False,
    ) -> None:
        proc = self.workers[worker]
        proc.sends_heartbeats = False
        self.publish(
            WorkerFinished(
                worker=worker,
                incarnation=proc.incarnation,
                generation=self.world.generation if generation is None else generation,
                step=step,
                state_hash="h",
                nan_parameter=nan_parameter,
                interrupted=interrupted,
            )
        )

    def broken(
        self,
        worker: str,
        peer: str,
        generation: int | None = None,
        error: str = "reset",
        *,
        unmade: bool = False,
        diverged: bool = False,
    ) -> None:
        self.publish(
            RingBroken(
                worker=worker,
                incarnation=self.workers[worker].incarnation,
                generation=self.world.generation if generation is None else generation,
                step=0,
                peer=peer,
                side="next",
                error=error,
                unmade=unmade,
                diverged=diverged,
            )
        )

    def committed(self, last: int) -> None:
        self.publish(
            StepsCommitted(
                run=self.run_id,
                first=0,
                last=last,
                generation=self.world.generation,
                ranges=(),
                slots=8,
            )
        )

    def node_left(self, node: str) -> None:
        self.nodes[node] = False
        self.publish(AgentLeft(node=node))
