"""Follows the job's events and records, and detects the moments at which faults are injected."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict

from benchlib.soak.commands import Timeline
from benchlib.soak.records import Records
from benchlib.soak.schedule import Moment
from reknit.bus.bus import Received
from reknit.events import (
    AgentJoined,
    CheckpointCommitted,
    JobFinished,
    NodeJudged,
    NodeQuarantined,
    NodeReady,
    WorkerDying,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)

_STEPS_BEFORE_END = 2


class Observer:
    """The state of the job as the soak test sees it.

    Attributes:
        length: The number of steps of the run, or 0 while the run's end has not been set.
        finished: The event that completed or failed the run.
        quarantined: The nodes that have been quarantined.
        crashes: Descriptions of the workers that died of an invalid memory access, which no fault
            should cause.
        judgments: The verdicts on nodes, in their order.
        checkpoints: The number of checkpoints that have been committed.
        checkpoint_at: The time at which the latest checkpoint was committed.
    """

    def __init__(self, records: Records, timeline: Timeline) -> None:
        self.records = records
        self.length = 0
        self.finished: JobFinished | None = None
        self.quarantined: set[str] = set()
        self.crashes: list[str] = []
        self.judgments: list[NodeJudged] = []
        self.checkpoints = 0
        self.checkpoint_at = 0.0
        self._timeline = timeline
        self._forked: dict[str, set[int]] = defaultdict(set)
        self._moments: dict[Moment, asyncio.Event] = defaultdict(asyncio.Event)

    def worker_pids(self, node: str) -> set[int]:
        """Return all worker processes that a node has had.

        The records cover times when the brokers are unavailable.
        """
        return self._forked[node] | self.records.pids[node]

    async def wait_for_moment(self, moment: Moment, seconds: float) -> bool:
        """Wait for the next occurrence of a moment, and return whether it occurred in time."""
        try:
            await asyncio.wait_for(self._moments[moment].wait(), seconds)
        except TimeoutError:
            return False
        return True

    async def follow_records(self) -> None:
        """Read new records until the task is canceled."""
        while True:
            steps, snapshots = self.records.steps, self.records.snapshots
            self.records.update()
            if self.records.steps > steps:
                self._announce("step")
            if self.records.snapshots > snapshots:
                self._announce("snapshot")
            if self.length and self.records.steps >= self.length - _STEPS_BEFORE_END:
                self._announce("end")
            await asyncio.sleep(0.02)

    def on_event(self, received: Received) -> None:
        """Handle an event from the job's event log."""
        event = received.event
        self._timeline.log(f"event {received.seq}: {event!r:.600}", show=False)
        if isinstance(event, WorkerExited) and event.signal in {"SIGSEGV", "SIGBUS"}:
            self.crashes.append(
                f"{event.worker} crashed with {event.signal} (event {received.seq})"
            )
        match event:
            case AgentJoined():
                self._announce("startup")
            case WorkerStarted():
                self._forked[event.node].add(event.pid)
            case WorkerRegistered() | NodeReady():
                self._announce("join")
            case WorkerDying(expected=False) | WorkerExited(expected=False):
                self._announce("recovery")
            case WorldChanged() if not event.planned and (
                event.removed or event.status == "paused"
            ):
                self._announce("recovery")
            case CheckpointCommitted():
                self.checkpoints += 1
                self.checkpoint_at = time.time()
            case NodeJudged():
                self.judgments.append(event)
            case NodeQuarantined():
                self.quarantined.add(event.node)
            # In restart mode, a run is stopped and replaced with a new one if all of its nodes were
            # lost.
            case JobFinished(outcome="completed" | "failed"):
                self.finished = self.finished or event

    def _announce(self, moment: Moment) -> None:
        self._moments[moment].set()
        self._moments[moment].clear()
