"""Simulated agents for tests of the membership service in restart mode."""

from __future__ import annotations

import dataclasses
import itertools
from typing import Any

from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.events import (
    AgentJoined,
    JobFinished,
    JobSubmitted,
    Member,
    NodeHeartbeat,
    NodeReady,
    RankError,
    Stall,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState
from support.services.reducer_harness import ReducerHarness

VALUE_ERROR = RankError(
    summary="ValueError: bad batch", traceback="Traceback", origin="ValueError at train.py:7"
)
PEER_LOST = RankError(
    summary="RuntimeError: Connection closed", traceback="", origin="gloo", communication=True
)


class Cluster:
    """Simulates the agents of a job with two ranks per node."""

    def __init__(self, nodes: str, **spec: Any) -> None:
        self.broker_time = 0.0  # The offset of the broker's clock.
        self._stored_at: dict[int, float] = {}
        self.worked = 0.0  # The seconds of training that the ranks report when they exit.
        self.parts: dict[str, tuple[tuple[int, int], ...]] = {}  # The snapshot parts of each node.
        self.desk = ReducerHarness(
            self._decide,
            MembershipState("j", "membership"),
            now=0.0,
        )
        self.alive: list[str] = []
        self.stalls: dict[int, Stall] = {}
        self.steps: dict[int, int] = {}  # The step counter of each rank that has one.
        self.queued_steps = 0
        # The last successful health check of each node that has one.
        self.checked: dict[str, int] = {}
        self._incarnations = itertools.count(1)
        size = {
            "min_nodes": len(nodes),
            "max_nodes": len(nodes),
            "nproc_per_node": 2,
            "stuck_after": 0,
        }
        self.desk.publish(JobSubmitted(run="r", script="train.py", mode="restart", **size | spec))
        self.join(nodes)

    def _decide(self, state: MembershipState, item: ReducerInput) -> Decision[MembershipState]:
        at = self.broker_time + item.now
        if item.seq:
            at = self._stored_at.setdefault(item.seq, at)
        return decide(state, dataclasses.replace(item, broker_time=at))

    @property
    def world(self) -> WorldChanged:
        return self.desk.events(WorldChanged)[-1]

    @property
    def attempts(self) -> list[WorldChanged]:
        return [world for world in self.desk.events(WorldChanged) if world.status == "running"]

    @property
    def layout(self) -> str:
        """The node of each rank of the latest attempt."""
        return "".join(member.node for member in self.attempts[-1].members)

    @property
    def failures(self) -> list[WorkerFailed]:
        return self.desk.events(WorkerFailed)

    @property
    def end(self) -> JobFinished | None:
        return next(iter(self.desk.events(JobFinished)), None)

    def join(self, nodes: str) -> None:
        for node in nodes:
            self.desk.publish(
                AgentJoined(
                    node=node, run="r", host=node, pid=1, nproc=2, liveness_address=f"{node}:1"
                )
            )
            self.alive.append(node)
        self.ready(nodes)

    def ready(self, nodes: str, node_rank: int = -1) -> None:
        for node in nodes:
            members = tuple(
                Member(
                    worker=f"{node}-{i}",
                    incarnation=next(self._incarnations),
                    node=node,
                    pid=2,
                    address="h:1",
                )
                for i in range(2)
            )
            checked = self.checked.get(node)
            self.desk.publish(
                NodeReady(
                    node=node,
                    run="r",
                    members=members,
                    node_rank=node_rank,
                    checked_generation=checked,
                )
            )
        self.wait(0.25)

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds * 4)):
            members = self.attempts[-1].members if self.attempts else ()
            for node in self.alive:
                ranks = tuple(
                    WorkerHeartbeat(m.worker, m.incarnation, 0, 0, 0, stall=self.stalls.get(rank))
                    for rank, m in enumerate(members)
                    if m.node == node
                )
                self.desk.heartbeat(
                    NodeHeartbeat(node=node, ranks=ranks, snapshot_parts=self.parts.get(node, ()))
                )
            self.desk.tick()

    def exit(
        self,
        rank: int,
        code: int,
        error: RankError | None = None,
        *,
        expected: bool = False,
        stderr: str = "output",
    ) -> None:
        m = self.attempts[-1].members[rank]
        details = {
            "expected": expected,
            "error": error,
            "last_step": self.steps.get(rank, -1),
            "stderr_tail": stderr,
        }
        details["queued_steps"] = self.queued_steps
        details["stall"] = self.stalls.get(rank)
        self.desk.publish(
            WorkerExited(
                m.worker, m.incarnation, m.node, 2, code, worked_seconds=self.worked, **details
            )
        )
        self.wait(0.25)

    def stop_others(self, *but: int) -> None:
        for rank in range(len(self.layout)):
            if rank not in but:
                self.exit(rank, -15, expected=True)

    def fail(self, rank: int, code: int = 1, error: RankError | None = VALUE_ERROR) -> None:
        nodes = "".join(dict.fromkeys(self.layout))
        self.exit(rank, code, error)
        self.stop_others(rank)
        self.ready(nodes)
        while self.world.retry_at is not None:
            self.wait(0.25)

    def abort(self, *steps: int, after: float = 0.0) -> None:
        """Abort rank 0 after some seconds, when the ranks have completed these numbers of steps."""
        self.broker_time += after
        self.steps = dict(enumerate(steps))
        self.fail(0, -6, None)
