"""The status of a job, which its events and heartbeats update in place.

This module has what both modes share. `ring` and `restart` have what belongs to one mode.

Example::

    status = Status(job)
    for logged in await bus.backlog(job=job):
        status.apply(logged.event, now, logged.time, logged.seq, stored=logged.stored)
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from msgspec import structs

from reknit._utils import msgpack_codec
from reknit._utils.errors import WireError
from reknit._utils.formatting import format_names
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    AnyHeartbeat,
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    CleanupFailed,
    Event,
    HistoryChanged,
    HostsListed,
    IncidentsCarried,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    ListedHost,
    MilestoneReached,
    NodeHeartbeat,
    NodeJudged,
    NodeQuarantined,
    NodeReady,
    NodeUnhealthy,
    RingRecovered,
    ServerHeartbeat,
    StepsCommitted,
    TrainerOutput,
    WorkerFailed,
    WorkerHeartbeat,
    WorkerRegistered,
    WorkerUnreachable,
    WorldChanged,
)
from reknit.job.leases import state as lease_state
from reknit.job.run import lifecycle, retries
from reknit.job.sampling.sample_order import known_schedule

from .alerts import SEVERITIES
from .cluster import GONE, Cluster, NodeStatus, WorkerEvent
from .deaths import Deaths, Eviction
from .failures import Failures
from .restart import RestartStatus
from .ring import RingStatus
from .saving import SavingStatus
from .timeline import EarlierTimeline, Timeline

AlertKey = tuple[str, str]  # (alert, subject)


@dataclass
class Status(Cluster):
    """Everything that is known about a job. See `Cluster` for its nodes and workers.

    A submission resets it, except for the alerts, the nodes that are up, and the leases and the
    timeline that the new run resumes.
    """

    # The reader sets these two, because no event does.
    is_abridged: bool = False  # Whether old events were omitted, so that their sums are unknown.
    services: Mapping[str, bool] = field(default_factory=dict)  # Whether each one is up.

    timeline: Timeline = field(default_factory=Timeline, compare=False)
    failures: Failures = field(default_factory=Failures, compare=False)
    deaths: Deaths = field(default_factory=Deaths, compare=False)
    saving: SavingStatus = field(default_factory=SavingStatus)
    # The step of the run's checkpoint for export. A launcher sets it, because no event does.
    final_weights_step: int | None = None
    output: TrainerOutput | None = None
    cleanup_error: str = ""  # Why the checkpoint service has last failed to delete checkpoints.
    saves_since_cleanup_error: int = 0
    hosts: tuple[ListedHost, ...] = ()  # From a discovery script or a host file.

    # Both parts always exist and receive each event, so a reader need not check the mode first.
    ring: RingStatus = field(default_factory=RingStatus)
    restart: RestartStatus = field(default_factory=RestartStatus)

    alerts: dict[AlertKey, Alert] = field(default_factory=dict)  # Only the active ones.
    raised_at: dict[AlertKey, float] = field(default_factory=dict)  # Unix times.
    alert_numbers: dict[AlertKey, int] = field(default_factory=dict)

    def __copy__(self) -> Status:
        """Return a shallow copy whose count of steps no later event changes."""
        return replace(self, ring=replace(self.ring))

    def apply(
        self,
        event: Event,
        now: float = 0.0,
        wall: float = 0.0,
        seq: int = 0,
        *,
        stored: float | None = None,
        trace: str = "",
    ) -> bool:
        """Apply an event from the log, and return False if it is a duplicate or stale.

        Pass the event's sequence number as `seq`. Without it, a late event about a node's previous
        agent cannot be recognized, and is applied to the current agent.
        """
        stored = wall if stored is None else stored
        self.leases = lease_state.apply_event(self.leases, event)
        if not self._admit(event, now):
            return False
        if explained := self.deaths.apply(event, stored):
            self._complete_reason(*explained)
        if isinstance(event, WorldChanged):
            if event.mode == "ring" and event.removed:
                event = structs.replace(event, reason=self.deaths.explain(event, self, stored))
            self._record_world(event, wall, stored, self.completed_steps or 0, trace)
        self.ring.apply(event, now)
        self.restart.apply(event, self.run)
        if self.spec is not None:
            self.spec = retries.spec_after(self.spec, event)

        if isinstance(event, WorkerEvent):
            is_new = self._apply_worker_event(event, now, wall)
        else:
            is_new = self._apply_job_event(event, now, wall, seq)

        if node := self.nodes.get(getattr(event, "node", "")):
            is_reported_loss = isinstance(event, AgentLeft) and event.is_third_party_report
            if not is_reported_loss and not isinstance(event, NodeQuarantined | NodeJudged):
                node.last_event_at = max(node.last_event_at, wall)
        self.failures.apply(event, self)
        self.timeline.apply(event, self, stored)
        return is_new

    def _complete_reason(self, eviction: Eviction, previous: str) -> None:
        """Update each copy of the reason for an eviction."""
        reason = eviction.reason
        if self.world and self.world.generation == eviction.generation:
            self.world = structs.replace(self.world, reason=reason)
        for record in self.worlds:
            if record.generation == eviction.generation:
                record.reason = reason
        for reasons in (self.lost, self.missing_nodes):
            reasons.update({name: reason for name, text in reasons.items() if text == previous})
        for incident in reversed(self.timeline.incidents):
            if incident.cause == previous:
                incident.cause = reason
                break

    def _admit(self, event: Event, now: float) -> bool:
        """Return whether an event belongs to the current run, which it may start."""
        is_over = self.finished is not None
        match event:
            case JobSubmitted():
                if is_start := lifecycle.is_run_start(event, self.run, over=is_over):
                    self._start_run(event, now)
                return is_start
            case JobFinished():
                return lifecycle.is_run_end(event, self.run, over=is_over)
            case WorldChanged():
                if event.mode == "ring" and event.run != self.run:
                    self._reset(event.run, self.nodes)  # The log lacks the submission.
                if self.world is not None and event.generation <= self.world.generation:
                    return False
            case AgentJoined() | NodeQuarantined() | WorkerRegistered():
                return True  # These may precede the submission in a new event log.
        return getattr(event, "run", self.run) == self.run

    def _reset(self, run: str, nodes: dict[str, NodeStatus]) -> None:
        fresh = Status(
            self.job,
            run,
            nodes=nodes,
            leases=self.leases,
            timeline=self.timeline,
            is_abridged=self.is_abridged,
            alerts=self.alerts,
            raised_at=self.raised_at,
            alert_numbers=self.alert_numbers,
        )
        vars(self).update(vars(fresh))

    def _start_run(self, spec: JobSubmitted, now: float) -> None:
        nodes = {
            name: NodeStatus(
                name,
                node.host,
                labels=node.labels,
                capacity=node.capacity,
                last_event_at=node.last_event_at,
                join_seq=node.join_seq,
            )
            for name, node in self.nodes.items()
            if node.up
        }
        # The job has run with another event log since, so this log's timeline is incomplete.
        own_term = self.spec.term if self.spec else None
        has_gap = spec.has_stored_history and own_term and (spec.term or 0) > own_term + 1
        self._reset(spec.run, nodes)
        self.spec = spec
        self.mode = spec.mode
        self.world_changed_at = now
        self.requested_workers = spec.max_nodes * spec.nproc_per_node
        first_run = spec.first_run or spec.run
        # A continuation can follow only runs that have never started.
        if spec.continuation or has_gap or first_run != self.timeline.first_run:
            self.timeline = Timeline(first_run)
        if spec.continuation and spec.continuation.checkpoint:
            self._on_checkpoint(spec.continuation.checkpoint, now)

    def _apply_worker_event(self, event: WorkerEvent, now: float, wall: float) -> bool:
        match event:
            case WorkerFailed(unattributed=True):
                return True  # The named worker is only one of the affected ranks.
            case WorkerUnreachable(refused=True):
                self._on_connection_refused(event.address, wall)
            case WorkerUnreachable(lost=False):
                return True  # A timeout alone does not prove that the worker has failed.
        return self._on_worker_event(event, now)

    def _apply_job_event(self, event: Event, now: float, wall: float, seq: int) -> bool:  # noqa: C901, PLR0912, PLR0915
        match event:
            case StepsCommitted():
                return self.ring.on_steps_committed(event, now)
            case Alert():
                return self._on_alert(event, wall)
            case IncidentsCarried():
                return self._on_incidents_carried(event)
            case WorldChanged():
                self._on_world_changed(event, now)
            case AgentJoined():
                self._on_agent_joined(event, seq)
            case AgentLeft():
                self._on_agent_left(event, wall)
            case NodeQuarantined():
                self._node(event.node).quarantines[event.cause] = event
            case TrainerOutput():
                self.output = event
            case HostsListed():
                self.hosts = event.hosts
            case JobScaled():
                self.requested_workers = event.workers
                # Workers that were lost earlier are not missing from the new target.
                self._forget_losses()
            case JobStopRequested():
                self.stop_reason = event.reason or "stop requested"
                self.is_stopped_by_user |= not event.missing_nodes
            case JobFinished():
                self.finished = event
                self._forget_losses()
            case CheckpointRequested():
                self.saving = replace(self.saving, requested=not self.saving.covers(event.at_step))
            case CheckpointCommitted():
                self._on_checkpoint(event, now)
                if self.mode == "restart":
                    self.restart.advance(event.step)
                self.saves_since_cleanup_error += 1
            case CleanupFailed() if not self.finished:
                # After the run, the user may move the checkpoints, so a failure is no longer a
                # problem.
                self.cleanup_error = event.reason
                self.saves_since_cleanup_error = 0
            case CheckpointFailed():
                saving = self.saving
                if event.checkpoint in (saving.checkpoint, saving.failed_id):
                    # Each writer reports its own failure, so this checkpoint may already be counted
                    # as failed, or may even have been committed.
                    return False
                self.saving = replace(
                    saving,
                    requested=False,
                    failures=saving.failures + 1,
                    failure_reason=event.reason,
                    failed_id=event.checkpoint,
                )
            # Only one mode publishes each of the following events, but they change the common part.
            case NodeReady():
                self._on_node_ready(event, now)
            case NodeUnhealthy() if event.node in self.nodes:
                self.nodes[event.node].unhealthy = event
            case MilestoneReached(milestone="restore", step=step):
                self.saving = replace(self.saving, latest_restore=(step, now))
            case HistoryChanged() if event.target is not None:
                self.saving = SavingStatus()
                self._on_checkpoint(event.target, now)
            case RingRecovered():
                for record in self.worlds:
                    if record.generation == event.generation:
                        record.recovery_seconds = event.seconds
            case CheckpointRestored():
                self._on_restored(event)
        return True

    def _on_alert(self, alert: Alert, wall: float) -> bool:
        key = (alert.alert, alert.subject)
        latest_number = self.alert_numbers.get(key, 0)
        if alert.number < latest_number:
            return False
        self.alert_numbers[key] = alert.number
        self.alerts.pop(key, None)
        self.raised_at.pop(key, None)
        if alert.state == "cleared":
            return True
        self.alerts[key] = alert
        self.raised_at[key] = wall
        return alert.number > latest_number

    def _on_incidents_carried(self, event: IncidentsCarried) -> bool:
        if not self.timeline.lacks_start:
            return False
        self.timeline.lacks_start = False
        with contextlib.suppress(WireError):  # It is empty if no earlier log has stored any.
            data = msgpack_codec.inflate(event.timeline)
            self.timeline.prepend(msgpack_codec.decode(data, EarlierTimeline))
        decided = set(self.alert_numbers)  # This log knows better.
        for wall, alert in event.alerts:
            if (alert.alert, alert.subject) not in decided:
                self._on_alert(alert, wall)
        if not self.finished:
            self._inherit_missing_nodes(event.missing_nodes)
        return True

    def _on_checkpoint(self, event: CheckpointCommitted, now: float) -> None:
        self.saving = self.saving.after_commit(
            event.step, event.checkpoint, event.path, now, finite=event.finite
        )

    def _on_restored(self, event: CheckpointRestored) -> None:
        if event.checkpoint:
            self.saving = replace(self.saving, restored=event.step)
        worker = self.workers.get(event.worker)
        member = self.find_member(event.worker)
        if worker and member and worker.state == "syncing":
            worker.state = member.role
            worker.has_current_state = True

    def apply_heartbeat(self, heartbeat: AnyHeartbeat, now: float) -> None:
        """Apply a heartbeat, unless it comes from an unknown or replaced worker or server."""
        match heartbeat:
            case WorkerHeartbeat():
                worker = self.workers.get(heartbeat.worker)
                if worker is None or worker.incarnation != heartbeat.incarnation:
                    return
                worker.heartbeat = heartbeat
                worker.last_heartbeat = now
                self.ring.on_worker_heartbeat(heartbeat, now)
            case NodeHeartbeat():
                node = self._node(heartbeat.node)
                node.heartbeat = heartbeat
                node.last_heartbeat = now
                for rank in heartbeat.ranks:
                    self.apply_heartbeat(rank, now)
                ranks = [
                    self.ranks[rank.worker]
                    for rank in heartbeat.ranks
                    if self.find_member(rank.worker, rank.incarnation)
                ]
                if heartbeat.progress and ranks and self.is_running:
                    self.restart.on_progress(heartbeat.progress, min(ranks))
            case ServerHeartbeat():
                self.ring.on_server_heartbeat(heartbeat, now)

    def adopt_history(self, complete: Status) -> None:
        """Take what an abridged replay lacks from a replay of the whole log."""
        self.is_abridged = False
        self.timeline = complete.timeline
        self.ring.computed_again = complete.ring.computed_again
        self.missing_nodes = complete.missing_nodes
        self.worlds = complete.worlds
        self.world_count = complete.world_count
        self.running_worlds = complete.running_worlds
        self.membership_changes = complete.membership_changes
        for name, node in self.nodes.items():
            node.restarts = complete.nodes.get(name, node).restarts

    @property
    def completed_steps(self) -> int | None:
        """The number of completed steps, or None if a script in restart mode reports none."""
        return self.ring.committed if self.mode == "ring" else self.restart.reported.step

    @property
    def reached_step(self) -> int | None:
        """The number of steps when the workers exited, or None if they could not report it."""
        if self.mode == "ring":
            # Steps are logged in batches, and a worker that is killed loses its last batch.
            saved = 0 if self.is_running else self.saving.step or 0
            return max(self.ring.committed, saved, self.finished.step if self.finished else 0)
        world = self.world
        if (
            self.finished
            or not world
            or not world.members
            or self.restart.last_step_generation == world.generation
        ):
            return self.restart.reported.step or 0
        return None

    def unsaved_steps(self, outcome: str) -> int | None:
        """Return how many steps are lost when a node exits with `outcome`, if that is known."""
        if outcome == "drained":
            return 0  # The remaining nodes have those steps.
        if self.reached_step is None:
            return None
        return max(0, self.reached_step - (self.saving.saved_step or 0))

    @property
    def slots(self) -> int:
        """The number of slots (micro-batches) per step, or 0 if it is not known yet."""
        source = self.terms or self.spec
        return source.slots if source else 0

    @property
    def steps(self) -> int:
        """The total number of steps, or 0 if it is unknown or the script decides when to stop."""
        schedule = known_schedule(self.terms)
        if schedule is None or schedule.open_ended:
            return self.output.total_steps if self.output else 0
        return schedule.steps

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps per epoch, or 0 if it is unknown."""
        schedule = known_schedule(self.terms)
        return 0 if schedule is None or schedule.endless else schedule.steps_per_epoch

    @property
    def missing_services(self) -> list[str]:
        """The names of the services that are known to be down."""
        return [name for name, is_up in self.services.items() if not is_up]

    @property
    def state(self) -> str:  # noqa: PLR0911 - One case per state.
        """The job's state, or the run's outcome once it has finished."""
        if self.finished is not None:
            return self.finished.outcome
        if self.interrupted:
            return "interrupted"
        if not self.ringless:
            if self.world is None:
                return "starting"
            if not self.has_running_world:
                return "paused" if self.world.status == "paused" else "finishing"
        if self.stop_reason:
            return "stopping"
        if self.have_all_members_exited:
            have_finished = all(worker.state == "finished" for worker in self.members)
            return "finishing" if have_finished else "paused"
        return "degraded" if self.degraded_reason else "running"

    @property
    def left_loop_early(self) -> bool:
        """Whether the run has completed with a training that may be unfinished."""
        return bool(self.finished and self.finished.left_loop_early)

    @property
    def is_training(self) -> bool:
        """Whether the job is in a state in which its workers complete steps."""
        return self.state in ("running", "degraded", "stopping")

    @property
    def degraded_reason(self) -> str:
        """The missing services and workers, delayed restores and alerts that degrade the job."""
        problems = [f"the {name} service is missing" for name in self.missing_services]
        # A spot machine never returns, and an elastic job is meant to train without it.
        spec, nodes_up = self.spec, {node.node for node in self.nodes_up}
        is_in_range = spec and spec.min_nodes < spec.max_nodes and len(nodes_up) >= spec.min_nodes
        lost = [name for name in self.lost if not is_in_range or self.node_of(name) in nodes_up]
        if lost:
            verb = "is" if len(lost) == 1 else "are"
            problems.append(f"{format_names(sorted(lost), 4)} {verb} missing")
        for name, worker in self.workers.items():
            error = worker.heartbeat and worker.heartbeat.store_error
            if error and worker.state not in GONE:
                problems.append(f"{name} is waiting to restore a checkpoint (last error: {error})")
        for alert in sort_by_severity(self.alerts):
            if alert.severity == "info" or alert.subject in self.lost:
                continue
            if alert.alert == "node-lost" and (self.lost or is_in_range):
                continue  # Its workers are already listed, or the job does not need them.
            if alert.alert == "run-nondeterministic":
                continue  # This is normal on GPUs, and lasts until the run ends.
            if alert.alert == "insufficient-workers":
                continue  # The job is running again, so this alert is about to be cleared.
            if alert.alert == "service-missing" and alert.subject in self.services:
                continue  # The pings are more recent than the alert.
            subject = "" if alert.subject == self.job else f" ({alert.subject})"
            problems.append(alert.alert + subject)
        return ", ".join(problems)


def sort_by_severity(alerts: Mapping[AlertKey, Alert]) -> list[Alert]:
    """Return the alerts sorted by severity, with the most severe first."""
    return sorted(
        alerts.values(),
        key=lambda alert: (-SEVERITIES.index(alert.severity), alert.alert, alert.subject),
    )
