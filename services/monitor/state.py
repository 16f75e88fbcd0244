"""The view of a job: the model that all displays share, and what only the monitor measures."""

from __future__ import annotations

import copy
import math
from collections import defaultdict, deque
from statistics import linear_regression
from typing import Any, NamedTuple

from msgspec.structs import replace

from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    Alert,
    AnyHeartbeat,
    DrainRequested,
    Event,
    IncidentsCarried,
    JobFinished,
    JobScaled,
    JobSubmitted,
    MilestoneReached,
    NodeHeartbeat,
    NodesRequested,
    WorkerFailed,
    WorkerHeartbeat,
    WorldChanged,
)
from reknit.job.status.cluster import (
    ABSENT_STATES,
    MAX_DEPARTED_NODES,
    MAX_MEMBERSHIP_RECORDS,
    MembershipRecord,
)
from reknit.job.status.goodput import summarize
from reknit.job.status.history_limits import MAX_WORKERS
from reknit.job.status.messages import HIDDEN
from reknit.job.status.model import Status
from reknit.job.status.report import DetailedNodeReport, StatusReport, WorkerReport
from reknit.job.status.reporting import describe_nodes
from reknit.job.status.stored import StoredHistory

from .alerting import AlertTimers
from .history import History
from .scaling_policy import StepTimeModel, Throughput

# Agents send at least two heartbeats per second, so both limits tolerate several missed ones.
MAX_HEARTBEAT_AGE = 3.0
OUTAGE_SECONDS = 2.0  # Without any heartbeat, the monitor suspects its own connection.

MAX_CARRIED_ALERTS = 1000
_LEFT_UNSEEN = "it has not returned since the control plane moved"

LINK_FAILURE_WINDOW = 600.0
SAMPLE_INTERVAL = 2.0
MAX_SAMPLES = 90
MIN_TREND_SECONDS = 8.0


class Trend:
    """The samples of a value in about the last three minutes."""

    def __init__(self) -> None:
        self._times: deque[float] = deque(maxlen=MAX_SAMPLES)
        self.values: deque[float] = deque(maxlen=MAX_SAMPLES)

    def add(self, now: float, value: float) -> None:
        """Add a sample, unless the previous one is too recent."""
        if not self._times or now - self._times[-1] >= SAMPLE_INTERVAL:
            self._times.append(now)
            self.values.append(value)

    @property
    def span(self) -> float:
        """The time between the first and the last sample."""
        return self._times[-1] - self._times[0]

    def slope(self, min_growth: float = -math.inf) -> float:
        """Return the growth per second, or 0 if it is uncertain or has leveled off."""
        if len(self.values) < 4 or self.span < MIN_TREND_SECONDS:
            return 0.0
        if self.values[-1] - self.values[0] < min_growth:
            return 0.0
        times, values = list(self._times), list(self.values)
        last_third = max(len(times) // 3, 3)
        overall = linear_regression(times, values).slope
        recent = linear_regression(times[-last_third:], values[-last_third:]).slope
        return overall if 0 < overall < 2 * recent else 0.0


class StoredView(NamedTuple):
    """A stored history. Its summary, report and nodes say whether the job is still alive."""

    stored: StoredHistory
    summary: StatusReport
    report: dict[str, Any]
    nodes: list[DetailedNodeReport]
    history: History
    gaps: str  # Why messages and output are missing, if they are.


class View:
    """The monitor's state for one job. `instance_id` is set if the monitor has a provider."""

    def __init__(self, status: Status, instance_id: str | None = None) -> None:
        self.status = status
        self.job = status.job
        self.instance_id = instance_id
        self.history = History()
        self.earlier: StoredHistory | None = None  # What was stored about the current training.
        self.output: dict[str, str] = {}  # The last lines of each worker, if the history is stored.
        self.timers = AlertTimers()
        self.delivery_failures: dict[str, str] = {}  # The cause for each recipient of alerts.
        self.traced_incidents = 0
        # The latest raised and cleared alerts with their Unix times, for a later event log.
        self.alert_log: deque[tuple[float, Alert]] = deque(maxlen=MAX_CARRIED_ALERTS)
        self.node_request_seq = 0  # For the compare-and-set of the next `NodesRequested`.

        self.clock_offset = 0.0  # The broker's clock minus the monotonic clock.
        self.subscribed_at = math.inf  # The end of the replay, when heartbeats start to arrive.
        self.submitted_at = -math.inf  # When the latest submission has arrived.
        self.last_heartbeat = -math.inf  # From any worker or agent.
        self.outage_ended_at = -math.inf  # The first heartbeat after a time without any.
        self.computed_at = -math.inf  # When a worker last evaluated or started a micro-batch.
        self.is_evaluation_deferred = False

        # `decide` sets these before it evaluates the rules.
        self.now = -math.inf
        self.heartbeats: list[WorkerHeartbeat] = []  # The current ones of the members.
        self._start_run()

    def _start_run(self) -> None:
        # Restart mode: the root cause whose alert was cleared after the ranks had restarted.
        self.cleared_failure: WorkerFailed | None = None
        # The node of the earlier control plane, until its alert is raised. A spare may replace the
        # node before the new monitor has started.
        self.unreported_host = ""
        self.first_step: MilestoneReached | None = None  # Of the latest attempt that had a step.

        # The signals from which rules predict failures.
        self.memory: dict[tuple[str, int], Trend] = defaultdict(Trend)  # By worker process.
        self.disk_use: dict[str, Trend] = defaultdict(Trend)  # Offset by an unknown constant.
        self.slowness: dict[str, Trend] = {}
        self.broken_links: list[tuple[float, tuple[str, ...]]] = []  # Broker time, and two nodes.
        self.slow_nodes: set[str] = set()  # On these, a worsening straggler was replaced.

        # The state of the autoscaler, whose times are on the broker's clock.
        self.ring_speed = StepTimeModel()
        self.throughput = Throughput()
        self.wanted_workers = 0  # The autoscaler's latest choice, unless a user has overridden it.
        self.manually_scaled_at = -math.inf
        self.requested_nodes: int | None = None
        self.nodes_requested_at = 0.0

    @property
    def broker_time(self) -> float:
        """`now` on the broker's clock."""
        return self.now + self.clock_offset

    @property
    def lacks_state(self) -> bool:
        """Whether a script in restart mode has not started a loop of `reknit.State`."""
        return self.status.completed_steps is None and not self.first_step

    @property
    def computing(self) -> list[WorkerHeartbeat]:
        """The current heartbeats of the ring workers that compute micro-batches."""
        return [worker for worker in self.heartbeats if worker.slots and worker.compute_seconds]

    def has_heartbeats(self, seconds: float = 0.0) -> bool:
        """Return whether heartbeats arrive, and the monitor has been subscribed for some time."""
        is_connected = self.now - self.last_heartbeat <= OUTAGE_SECONDS
        return is_connected and self.now - self.subscribed_at >= seconds

    def is_current(self, heartbeat_time: float | None) -> bool:
        """Return whether a heartbeat is recent enough to describe the present."""
        return heartbeat_time is not None and self.now - heartbeat_time <= MAX_HEARTBEAT_AGE

    def report(self) -> dict[str, Any]:
        """Return the job's report, without the time since its nodes have vanished."""
        until = self.last_heartbeat + self.clock_offset
        return summarize(self.status, until if math.isfinite(until) else None)

    def apply(self, event: Event, item: ReducerInput) -> None:
        """Apply an event to the model, and then to the monitor's own state."""
        status = self.status
        at = item.broker_time or item.now + self.clock_offset
        if isinstance(event, NodesRequested):  # The broker also counts a late one of another run.
            self.node_request_seq = item.seq
        committed, own_incidents = status.ring.committed, status.timeline.incidents[:1]
        # Only these events can start a run.
        before = copy.copy(status) if isinstance(event, JobSubmitted | WorldChanged) else status
        if not status.apply(
            event, item.now, item.publisher_time, item.seq, stored=at, trace=item.trace
        ):
            return
        resumes = status.timeline is before.timeline
        if not resumes:
            self.earlier, self.output = None, {}
            self.traced_incidents = 0
            self.submitted_at = item.now
        if status.run != before.run:
            self.history.start_run(before, at, resumes=resumes)
            self._start_run()
        if isinstance(event, IncidentsCarried):  # The earlier incidents already have their traces.
            first = own_incidents[0]
            self.traced_incidents = first.number if first.is_listed else first.number + 1
        self.history.apply(event, status, committed, at)
        self._observe(event, at)
        self._observe_for_takeovers(event, at)

    def _observe_for_takeovers(self, event: Event, at: float) -> None:
        spec = self.status.spec
        match event:
            case Alert():
                self.alert_log.append((at, event))
                if (event.alert, event.subject) == ("node-lost", self.unreported_host):
                    self.unreported_host = ""
            case IncidentsCarried():
                # A stored alert lacks its message if the secret has changed.
                known = {(at, each.incident): (at, each) for at, each in event.alerts}
                known |= {(at, each.incident): (at, each) for at, each in self.alert_log}
                alerts = sorted(known.values(), key=lambda entry: entry[0])
                self.alert_log = deque(alerts, maxlen=MAX_CARRIED_ALERTS)
            case WorldChanged() if spec and spec.continuation and spec.is_lost_with_log(event):
                self.unreported_host = spec.continuation.lost_node

    def _observe(self, event: Event, at: float) -> None:
        status = self.status
        match event:
            case Alert(alert="worker-failed", state="cleared") if (
                status.restart.recovery_generation
            ):
                failure = status.restart.failure
                if failure and event.subject == self.subject_of(failure):
                    self.cleared_failure = failure
            case WorldChanged(mode="restart"):
                self.memory.clear()
            case WorldChanged():
                self._observe_ring(event, at)
            case MilestoneReached(milestone="first_step"):
                self.first_step = event
                self.throughput.start_attempt()
                self.memory.clear()  # Collectives during the setup may have started a trend.
            case DrainRequested(replace=True) if event.alert.startswith("straggler/"):
                if worker := status.workers.get(event.target):
                    self.slow_nodes.add(worker.node)
            case JobScaled() if event.alert:  # The autoscaler acts through the remedy of an alert.
                self.wanted_workers = event.workers
            case JobScaled():
                self.wanted_workers = 0
                self.manually_scaled_at = at
            case NodesRequested():
                self.requested_nodes = event.nodes
                self.nodes_requested_at = at
            # Only a shared monitor accumulates finished jobs, and it stores no history.
            case JobFinished() if not (status.spec and status.spec.has_stored_history):
                self.history.shrink()

    def subject_of(self, failure: WorkerFailed) -> str:
        """Return the subject of the alert about a root cause."""
        return self.job if failure.unattributed else failure.worker

    def _observe_ring(self, world: WorldChanged, at: float) -> None:
        for process in list(self.memory):
            if not self.status.find_member(*process):
                del self.memory[process]
        if world.removed or world.planned:
            return
        nodes = {member.worker: member.node for member in world.members}
        links = set()
        for evidence in world.evidence:
            ends = {nodes[name] for name in (evidence.about, evidence.observer) if name in nodes}
            if evidence.source == "ring" and len(ends) == 2:
                links.add((at, tuple(sorted(ends))))
        self.broken_links = self.recent_broken_links(at) + sorted(links)

    def recent_broken_links(self, until: float) -> list[tuple[float, tuple[str, ...]]]:
        """Return the connections between nodes that broke although no worker failed."""
        return [(at, nodes) for at, nodes in self.broken_links if until - at < LINK_FAILURE_WINDOW]

    def apply_heartbeat(self, heartbeat: AnyHeartbeat, now: float) -> None:  # noqa: C901, PLR0912
        """Apply a heartbeat to the model, the curves and the trends."""
        status = self.status
        status.apply_heartbeat(heartbeat, now)
        # The memory that a worker allocates before it trains does not count as growth.
        training: tuple[WorkerHeartbeat, ...] = ()
        match heartbeat:
            case WorkerHeartbeat():
                if heartbeat.phase == "evaluate":
                    self.computed_at = now
                elif heartbeat.phase == "compute":
                    self.computed_at = max(self.computed_at, now - heartbeat.in_phase)
                if heartbeat.current and heartbeat.phase not in ("starting", "sync"):
                    training = (heartbeat,)
            case NodeHeartbeat(progress=progress):
                if heartbeat.disk_free is not None:
                    self.disk_use[heartbeat.node].add(now, -heartbeat.disk_free)
                if progress:
                    if progress.collective_rate if progress.step is None else progress.step_seconds:
                        training = heartbeat.ranks
                    # The node of rank 0 sets the pace of the curves, regardless of the job's size.
                    has_rank_0 = any(status.ranks.get(rank.worker) == 0 for rank in heartbeat.ranks)
                    if has_rank_0 and status.is_running:
                        self.history.add_progress(status.restart.reported, now + self.clock_offset)
            case _:
                return  # A reduction server can outlive the nodes, and must not hide their loss.
        if now - self.last_heartbeat > OUTAGE_SECONDS:
            self.outage_ended_at = now
        self.last_heartbeat = now
        for worker in training:
            if worker.rss:
                self.memory[worker.worker, worker.incarnation].add(now, worker.rss)

    # The event log lacks what has happened under earlier brokers, which these methods add.

    def continues(self, stored: StoredHistory) -> bool:
        """Return whether a history is of the current training, and not of a later term."""
        spec, timeline = self.status.spec, stored.timeline
        is_same = timeline.first_run == self.status.timeline.first_run
        return bool(spec and is_same and (timeline.term or 0) <= (spec.term or 0))

    def continue_history(self, earlier: StoredHistory) -> None:
        """Add a stored history of the current training. It may overlap with the event log."""
        self.earlier = earlier
        self.history.prepend(earlier.charts, self.status.run)
        self.output |= _readable(earlier.output)
        failures = _readable(earlier.failure_output)
        self.history.failure_output = failures | self.history.failure_output

    def changes(self) -> list[MembershipRecord]:
        """Return the latest membership changes, oldest first."""
        earlier = self.earlier.changes if self.earlier else []
        changes = (*earlier, *self.status.worlds)
        by_time = {(each.stored, each.generation, each.kind): each for each in changes}
        return [by_time[key] for key in sorted(by_time)][-MAX_MEMBERSHIP_RECORDS:]

    def nodes(self, now: float | None) -> list[DetailedNodeReport]:
        """Return the nodes that have left, and then those of the event log."""
        return self.earlier_nodes() + describe_nodes(
            self.status, now, live=not self.status.finished
        )

    def earlier_nodes(self) -> list[DetailedNodeReport]:
        """Return the nodes that the event log does not know."""
        nodes = [
            node
            if node.state == "gone"
            else replace(node, up=False, state="gone", reason=_LEFT_UNSEEN, workers=0, members=0)
            for node in (self.earlier.nodes if self.earlier else ())
            if node.node not in self.status.nodes
        ]
        return [replace(node, silent=None) for node in nodes[-MAX_DEPARTED_NODES:]]

    def earlier_workers(self) -> list[WorkerReport]:
        """Return the workers that the event log does not know."""
        if not (self.earlier and self.earlier.status):
            return []
        workers = [
            worker
            if worker.state in ABSENT_STATES
            else replace(worker, state="lost", note=_LEFT_UNSEEN, stuck="")
            for worker in (*self.earlier.earlier_workers, *self.earlier.status.workers)
            if worker.worker not in self.status.workers
        ]
        return workers[-MAX_WORKERS:]

    # In a long job, the service runner first replays an abridged log, which suffices for alerts.
    # It then replays the whole log into a second view in the background.

    def mark_abridged(self) -> View:
        """Withhold the counters and the report until `adopt_history`."""
        self.status.is_abridged = True
        return self

    def adopt_history(self, complete: View) -> View:
        """Take the history from a replay of the whole log, and keep the heartbeats and timers."""
        self.status.adopt_history(complete.status)
        self.history = complete.history
        self.traced_incidents = complete.traced_incidents
        return self


def _readable(texts: dict[str, str]) -> dict[str, str]:
    """Drop the texts that could not be decrypted."""
    return {name: text for name, text in texts.items() if text != HIDDEN}
