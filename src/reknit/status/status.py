"""What goes on in a job, as data: the monitor's view, and what `reknit status` shows.

    status = Status(job)
    for r in await bus.backlog(job=job):
        status = see(status, r.event, now=0.0, wall=r.time)     # status.reducer
    report(status)                                              # status.json_report: plain values for JSON

Pure: times are the reader's own monotonic receive times, in seconds; `wall` is for people only.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping

from reknit.events import (
    Alert,
    AlertSilenced,
    JobFinished,
    JobSubmitted,
    ListedHost,
    Mode,
    NodeHeartbeat,
    NodeHeld,
    ShardsPlanned,
    Terms,
    WorkerExited,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.leases.state import Leases
from reknit.run import lifecycle
from reknit.runtime.formatting import some
from reknit.sampling.sample_order import known_course

GONE = frozenset({"finished", "lost", "dead"})  # states of workers that take no part any more
SILENT = 3.0  # seconds without a heartbeat, of which four come a second, after which a node is not called up any more
MOST_WORLDS = 200
MOST_LOSSES = 400  # points of the loss curve; when there are more, every second of them is dropped

Key = tuple[str, str]  # (alert, subject)


@dataclasses.dataclass(frozen=True, slots=True)
class Worker:
    """One worker, in its newest incarnation; a new incarnation begins with a fresh record."""

    worker: str
    incarnation: int
    node: str = ""
    pid: int = 0
    # `starting`, `ready` (registered; it has caught up, or there is nothing to learn), `learning` (beside the ring or
    # in it), `active`, `spare`, `leaving`, `finished`, `lost` (taken out of the world), `dead` (exited) or `refused`.
    state: str = "starting"
    note: str = ""  # why, in words
    stuck: str = ""  # kernel process state in words while the process does not run
    current: bool = False  # it has the run's state
    pulse: WorkerHeartbeat | None = None
    heard: float | None = None  # monotonic seconds of the newest heartbeat, None: never
    since: float = 0.0  # monotonic seconds since when this incarnation is known
    exit: WorkerExited | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Node:
    """One node's agent."""

    node: str
    host: str = ""
    up: bool = True
    labels: Mapping[str, str] = dataclasses.field(default_factory=dict)
    pulse: NodeHeartbeat | None = None
    heard: float | None = None
    left: str = ""  # why it left, empty while it is there
    left_at: float = 0.0  # wall time at which that was said, 0 while it is there
    room: int = 0  # workers that its processors or accelerators are enough for
    arrival: int = 0  # sequence of its newest `node.joined`, 0 where the reader tells none
    seen: float = 0.0  # wall time of the newest event by or about it, for people
    comings: int = 0  # how often its agent came in this run, the first time included
    restarts: int = 0  # unexpected exits of its workers in this run
    held: Mapping[str, NodeHeld] = dataclasses.field(default_factory=dict)
    """Cause -> what membership said last about keeping it out."""


@dataclasses.dataclass(frozen=True, slots=True)
class WorldLine:
    """One line of the world history."""

    generation: int
    status: str
    members: tuple[str, ...]
    reason: str
    added: tuple[str, ...]
    removed: tuple[str, ...]
    wall: float
    recovered: float | None = None  # seconds from the first notice of the break to the next committed step
    planned: bool = False  # nobody was lost: the step in flight ended in the world before


@dataclasses.dataclass(frozen=True, slots=True)
class Saving:
    """What is known of the run's checkpoints."""

    step: int = -1
    checkpoint: str = ""
    path: str = ""
    at: float | None = None  # monotonic seconds of the newest commit
    in_flight: str = ""
    failed: str = ""  # reason of the newest failure, empty after a later commit
    failed_id: str = ""  # id of the newest one that failed
    failures: int = 0  # checkpoints that failed since the newest commit
    begun: bool = False  # A file of the one in flight is written
    restored: int = -1  # steps in the checkpoint that the run went on from, until one of its own is committed


@dataclasses.dataclass(frozen=True, slots=True)
class Status:
    """One job."""

    job: str
    run: str = ""
    spec: JobSubmitted | None = None
    mode: Mode = "ring"
    failure: WorkerFailed | None = None  # Restart mode: the root cause of the latest failed attempt.
    terms: Terms | None = None
    world: WorldChanged | None = None
    changed: float = 0.0  # monotonic seconds of the newest world
    began: float = 0.0  # monotonic seconds when the world began to run last (first world, or after a pause)
    worlds: tuple[WorldLine, ...] = ()
    workers: Mapping[str, Worker] = dataclasses.field(default_factory=dict)
    nodes: Mapping[str, Node] = dataclasses.field(default_factory=dict)
    hosts: tuple[ListedHost, ...] = ()  # that shall take part, where a script or a file lists them
    wanted: int = 0
    plan: ShardsPlanned | None = None
    leases: Leases = dataclasses.field(default_factory=Leases)  # shards that any worker takes
    committed: int = 0  # committed steps on the run's line: the next step to run
    committed_in: int = 0  # generation of the newest committed step
    ahead: tuple[int, int] = (0, 0)  # newest (generation, committed steps) of any heartbeat
    moved: float | None = None  # monotonic seconds when a step was seen to be committed last, None: never
    loss: float | None = None
    losses: tuple[tuple[int, float], ...] = ()
    # worker -> in what its arithmetic differs, for those that were let in all the same.
    inexact: Mapping[str, str] = dataclasses.field(default_factory=dict)
    not_finite: int = -1  # first step of which the loss was not finite, -1: none since the loss is finite again
    finite_at: int = 0  # committed steps at the newest finite loss that a heartbeat told
    computed_again: int = 0
    saving: Saving = dataclasses.field(default_factory=Saving)
    # worker -> why it was taken out, for those that were not to go and are not back.
    lost: Mapping[str, str] = dataclasses.field(default_factory=dict)
    # those of them that live, and were put out because no ring with them can be linked.
    apart: frozenset[str] = frozenset()
    stopping: str = ""
    finished: JobFinished | None = None
    # raised ones; `numbers`: how often each was raised so far.
    alerts: Mapping[Key, Alert] = dataclasses.field(default_factory=dict)
    numbers: Mapping[Key, int] = dataclasses.field(default_factory=dict)
    raised_at: Mapping[Key, float] = dataclasses.field(default_factory=dict)  # wall time, for people
    # (alert or `all`, subject or "") -> what was said last; also those that are over.
    silences: Mapping[Key, AlertSilenced] = dataclasses.field(default_factory=dict)

    @property
    def members(self) -> tuple[Worker, ...]:
        """Members of the present world, in ring order."""
        names = self.world.members if self.world else ()
        return tuple(self.workers[m.worker] for m in names if m.worker in self.workers)

    @property
    def teaches(self) -> bool:
        """True if a ring runs in which somebody has the state: newcomers learn beside it."""
        running = self.world is not None and self.world.status == "running" and self.finished is None
        return running and self.mode == "ring" and any(w.current and w.state not in GONE for w in self.members)

    @property
    def slots(self) -> int:
        """Slots of a step, 0 if not known yet."""
        return self.terms.slots if self.terms else self.spec.slots if self.spec else 0

    @property
    def steps(self) -> int:
        """Steps of the whole run, 0 if not known yet, or known to the script alone."""
        course = known_course(self.terms)
        return course.steps if course and not course.open_ended else 0

    @property
    def steps_an_epoch(self) -> int:
        """Steps of one epoch, 0 if not known yet."""
        course = known_course(self.terms)
        return course.steps_an_epoch if course and not course.endless else 0

    @property
    def interrupted(self) -> bool:
        """True if all nodes have left or were lost before the run was over: it goes on when one comes again."""
        there = [node.up for node in self.nodes.values()]
        return lifecycle.is_interrupted(self.run, there, over=self.finished is not None)

    @property
    def ringless(self) -> bool:
        """True if workers take leased shards, and none has ever asked for a ring: what is said of a world is idle."""
        return self.terms is None and bool(self.leases.here)

    @property
    def state(self) -> str:
        """One word: `starting`, `running`, `degraded`, `paused`, `interrupted`, `stopping`, or the outcome."""
        if self.finished is not None:
            return self.finished.outcome
        if self.interrupted:
            return "interrupted"
        if self.world is None and not self.ringless:
            return "starting"
        if self.world is not None and self.world.status != "running" and not self.ringless:
            return "paused" if self.world.status == "paused" else "finishing"
        if self.stopping:
            return "stopping"
        return "degraded" if self.trouble else "running"

    @property
    def trouble(self) -> str:
        """Why the job is `degraded` while it runs, in words: who is missing, and what is raised; empty: it is not."""
        missing = sorted(self.lost)
        said = [f"{some(missing, 4)} {'is' if len(missing) == 1 else 'are'} missing"] if missing else []
        said += [
            alert.alert if alert.subject == self.job else f"{alert.alert} ({alert.subject})"
            for alert in by_weight(self.alerts)
            # one that says that it is paused is about to be cleared
            if alert.severity != "info" and alert.subject not in self.lost and alert.alert != "insufficient-workers"
        ]
        return ", ".join(said)


def by_weight(alerts: Mapping[Key, Alert]) -> list[Alert]:
    """Return the alerts, the gravest first."""
    weight = {"critical": 0, "warning": 1, "info": 2}
    return sorted(alerts.values(), key=lambda a: (weight[a.severity], a.alert, a.subject))


def finite(value: float | None) -> float | None:
    """Return the value if JSON can hold it, else None."""
    return value if value is not None and math.isfinite(value) else None
