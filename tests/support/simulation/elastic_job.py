"""A job in restart mode whose nodes join and leave.

The membership service is real, and the agents are modeled.
"""

from __future__ import annotations

import dataclasses
import itertools
from typing import Any

from reknit import events
from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.job.status.model import Status
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState
from support.services.reducer_harness import ReducerHarness


class ElasticJob:
    """Runs one rank per node.

    The ranks train after `setup` seconds, and hang while one of their nodes is missing.
    """

    def __init__(
        self, nodes: str, *, setup: int = 10, uses_state: bool = True, **spec: Any
    ) -> None:
        self.service = ReducerHarness(self._decide, MembershipState("j", "membership"), now=1000.0)
        self.trained = 0  # In seconds.
        self.layouts: list[list[str]] = []
        self.world: events.WorldChanged | None = None  # The running attempt.
        self._setup = setup
        self._uses_state = uses_state
        self._stored_at: dict[int, float] = {}
        self._processes: dict[str, events.Member] = {}
        self._incarnations = itertools.count(1)
        self._position = 0
        self._active_seconds = 0
        self._hung_seconds = 0
        spec = {"min_nodes": 1, "max_nodes": 8, "stuck_after": 0} | spec
        self.service.publish(
            events.JobSubmitted(run="r", script="train.py", mode="restart", **spec)
        )
        for node in nodes:
            self.join(node)

    def _decide(self, state: MembershipState, item: ReducerInput) -> Decision[MembershipState]:
        at = self._stored_at.setdefault(item.seq, item.now) if item.seq else item.now
        return decide(state, dataclasses.replace(item, broker_time=at))

    @property
    def sizes(self) -> list[int]:
        return [len(layout) for layout in self.layouts]

    def status(self) -> Status:
        status = Status("j")
        for event, _ in self.service.log:
            status.apply(event, 0.0)
        return status

    def join(self, node: str) -> None:
        self.service.publish(events.AgentJoined(node=node, run="r", host=node, pid=1, nproc=1))
        self._fork(node)

    def lose(self, node: str, *, is_reported: bool) -> None:
        del self._processes[node]
        if is_reported:
            self.service.publish(events.AgentLeft(node=node))

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.service.heartbeat(*(events.NodeHeartbeat(node=node) for node in self._processes))
            self.service.tick(1.0, every=1.0)
            self._train()
            unread = self.service.log[self._position :]
            self._position += len(unread)
            for event, _ in unread:
                if isinstance(event, events.WorldChanged):
                    self._stop()
                    self._start(event)

    def _fork(self, node: str) -> None:
        member = events.Member(
            worker=f"{node}-0",
            incarnation=next(self._incarnations),
            node=node,
            pid=2,
            address="h:1",
        )
        self._processes[node] = member
        self.service.publish(events.NodeReady(node=node, run="r", members=(member,)))

    def _start(self, world: events.WorldChanged) -> None:
        if world.status == "running":
            self.world = world
            self.layouts.append([member.node for member in world.members])
            self._active_seconds = 0
            self._hung_seconds = 0

    def _train(self) -> None:
        if self.world is None:
            return
        if any(self._processes.get(member.node) != member for member in self.world.members):
            self._hung_seconds += 1
            return
        self._active_seconds += 1
        self.trained += self._active_seconds > self._setup
        if self._uses_state and self._active_seconds == self._setup:
            self.service.publish(
                events.MilestoneReached("r", self.world.generation, "restore", self.trained)
            )
            self.service.publish(
                events.MilestoneReached("r", self.world.generation, "first_step", self.trained)
            )

    def _stop(self) -> None:
        details = {
            "expected": True,
            "last_step": self.trained if self._uses_state else -1,
            "idle_seconds": self._hung_seconds,
            "worked_seconds": max(0, self._active_seconds - self._setup),
        }
        for member in self.world.members if self.world is not None else ():
            if self._processes.get(member.node) == member:
                exited = events.WorkerExited(
                    member.worker, member.incarnation, member.node, 2, -15, **details
                )
                self.service.publish(exited)
                self._fork(member.node)
        self.world = None
