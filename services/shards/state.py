"""The shards service's state for one job, derived from the event log and from heartbeats.

Only *synced* workers, which have the training state, can compute micro-batches. If no member has
the state, as in a run's first generation, all members count as synced, because they all receive
the same state before their first step. Any later worker is syncing until it publishes
`worker.caught_up`. If it syncs before it is admitted, it gets slots from its first step. A
restarted worker must sync again, so workers are identified by ID and incarnation.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.config import labels
from reknit.events import (
    AgentJoined,
    CheckpointRestored,
    DrainRequested,
    Event,
    JobFinished,
    JobSubmitted,
    Member,
    ShardsPlanned,
    WorkerCaughtUp,
    WorkerHeartbeat,
    WorkerLeaving,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.leases.state import Leases
from reknit.job.run import lifecycle
from reknit.job.sampling.sample_order import SampleSchedule, known_schedule

from . import speed
from .speed import SpeedTracker, with_node_label

Key = tuple[str, int]  # Worker ID and incarnation.


def key_of(member: Member) -> Key:
    """Return a member's worker ID and incarnation."""
    return member.worker, member.incarnation


@dataclasses.dataclass(frozen=True, slots=True)
class ShardsState:
    """The shards service's state for one job.

    Attributes:
        job: The job's name.
        run: ID of the current run; empty before the first run.
        over: Whether the run has finished.
        world: The run's latest membership.
        world_trace: Traceparent of the latest membership change.
        members: The worker ID and incarnation of each member of `world`.
        registered: The latest registration of each worker in this run.
        sample_schedule: The run's sample schedule, once a member has reported it.
        synced: Workers that have the current training state, including non-members.
        leaving: Workers that are leaving or being drained.
        plan: The run's latest assignment of slots.
        plan_seq: Stream sequence of the job's latest plan, for compare-and-set; 0 if there is none.
        speeds: Prior estimates, which outlive a run.
        tracker: Speed measurements from heartbeats.
        leases: The state of leased work items.
        granted_seq: Stream sequence of the latest `lease.granted`, for compare-and-set.
        requested_at: Monotonic time of each recent publication request, by publication ID.
    """

    job: str
    run: str = ""
    over: bool = False
    world: WorldChanged | None = None
    world_trace: str = ""
    members: frozenset[Key] = frozenset()
    registered: Mapping[str, WorkerRegistered] = dataclasses.field(default_factory=dict)
    sample_schedule: SampleSchedule | None = None
    synced: frozenset[Key] = frozenset()
    leaving: frozenset[Key] = frozenset()
    plan: ShardsPlanned | None = None
    plan_seq: int = 0
    speeds: speed.Speeds = dataclasses.field(default_factory=dict)
    tracker: SpeedTracker = dataclasses.field(default_factory=SpeedTracker)
    leases: Leases = dataclasses.field(default_factory=Leases)
    granted_seq: int = 0
    requested_at: Mapping[str, float] = dataclasses.field(default_factory=dict)

    @property
    def ring(self) -> tuple[Member, ...]:
        """The members in ring order."""
        return self.world.members if self.world else ()

    @property
    def running_world(self) -> WorldChanged | None:
        """The latest membership, if its workers are training."""
        if self.over or self.world is None:
            return None
        if self.world.status != "running" or not self.world.members:
            return None
        return self.world

    @property
    def slot_seconds(self) -> dict[str, float]:
        """The smoothed compute seconds per micro-batch of each member that has been measured."""
        return {
            member.worker: self.tracker.seconds[key_of(member)]
            for member in self.ring
            if key_of(member) in self.tracker.seconds
        }


def apply_event(state: ShardsState, event: Event, seq: int, trace: str) -> ShardsState:  # noqa: PLR0911 - one case per event type
    """Return a job's work assignment state after applying one event from the event log."""
    match event:
        case JobSubmitted() if lifecycle.is_run_start(event, state.run, over=state.over):
            return _reset_for_new_run(state, event.run)
        case JobFinished() if lifecycle.is_run_end(event, state.run, over=state.over):
            return dataclasses.replace(state, over=True)
        case AgentJoined():
            return _apply_speed_label(state, event)
        case WorkerRegistered():
            return _record_registration(state, event)
        case WorldChanged(mode="ring"):
            if event.run != state.run:
                state = _reset_for_new_run(state, event.run)
            return _on_world_changed(state, event, trace)
        case WorkerCaughtUp():
            return _mark_synced(state, event)
        case WorkerLeaving():
            return dataclasses.replace(
                state, leaving=state.leaving | {(event.worker, event.incarnation)}
            )
        # A worker that is being replaced keeps its slots until it leaves.
        case DrainRequested(replace=False):
            return dataclasses.replace(
                state, leaving=state.leaving | _drain_targets(state, event.target)
            )
        case ShardsPlanned():
            return _on_planned(state, event, seq)
        case CheckpointRestored() if event.run == state.run:
            return _mark_restored(state, event)
        case _:
            return state


def apply_heartbeat(state: ShardsState, heartbeat: WorkerHeartbeat) -> ShardsState:
    """Update a worker's measured speed from its heartbeat.

    Heartbeats from an outdated membership are ignored.
    """
    if state.world is None or heartbeat.generation != state.world.generation:
        return state
    if (heartbeat.worker, heartbeat.incarnation) not in state.members:
        return state
    return dataclasses.replace(state, tracker=state.tracker.observe(heartbeat))


def _apply_speed_label(state: ShardsState, event: AgentJoined) -> ShardsState:
    label = labels.speed_of(event.labels)
    if label is None:
        return state
    return dataclasses.replace(state, speeds=with_node_label(state.speeds, event.node, label))


def _record_registration(state: ShardsState, event: WorkerRegistered) -> ShardsState:
    """Record a worker's registration.

    The worker's other incarnations no longer count as synced, except for a current member, which
    only a membership change removes.
    """
    replaced = {
        (worker, incarnation)
        for worker, incarnation in state.synced - state.members
        if worker == event.worker and incarnation != event.incarnation
    }
    registered = {**state.registered, event.worker: event}
    state = dataclasses.replace(state, registered=registered, synced=state.synced - replaced)
    # After a log loss, the membership precedes the registrations.
    return _with_sample_schedule(state)


def _mark_synced(state: ShardsState, event: WorkerCaughtUp) -> ShardsState:
    """Mark a member, or a worker that has registered in this run, as having the training state."""
    key = (event.worker, event.incarnation)
    if key in state.members:
        return dataclasses.replace(state, synced=state.synced | {key})
    return state


def _mark_restored(state: ShardsState, event: CheckpointRestored) -> ShardsState:
    """Mark the worker that restored a checkpoint as having the training state."""
    restored = {key_of(member) for member in state.ring if member.worker == event.worker}
    return dataclasses.replace(state, synced=state.synced | restored)


def _reset_for_new_run(state: ShardsState, run: str) -> ShardsState:
    """Reset the state for a new run, keeping the speed estimates, leases and log positions."""
    registered = {worker: event for worker, event in state.registered.items() if event.run == run}
    return ShardsState(
        state.job,
        run=run,
        registered=registered,
        plan_seq=state.plan_seq,
        speeds=state.speeds,
        leases=state.leases,
        granted_seq=state.granted_seq,
    )


def _on_world_changed(state: ShardsState, world: WorldChanged, trace: str) -> ShardsState:
    if state.world is not None and world.generation <= state.world.generation:
        return state
    keys = frozenset(map(key_of, world.members))
    state = dataclasses.replace(
        state,
        world=world,
        world_trace=trace,
        members=keys,
        synced=_synced_workers(state, world, keys),
        # If a leaving worker is admitted later, that membership lists it in `world.leaving`.
        leaving=state.leaving & keys,
        tracker=state.tracker.retain_workers(keys),
    )
    return _with_sample_schedule(state)


def _synced_workers(
    previous: ShardsState, world: WorldChanged, members: frozenset[Key]
) -> frozenset[Key]:
    """Return the workers that have the training state after `world` has selected `members`."""
    synced_members = members & previous.synced
    if world.status == "running" and not synced_members:
        synced_members = members  # All of them receive the same state before their first step.
    # A worker that has synced outside the ring stays synced, unlike a member that was removed.
    synced_joiners = previous.synced - previous.members
    return synced_members | synced_joiners


def _with_sample_schedule(state: ShardsState) -> ShardsState:
    """Adopt the sample schedule of the first registered member, unless the run has a schedule."""
    if state.sample_schedule is not None:
        return state
    for member in state.ring:
        if registration := state.registered.get(member.worker):
            return dataclasses.replace(state, sample_schedule=known_schedule(registration.terms))
    return state


def _drain_targets(state: ShardsState, target: str) -> frozenset[Key]:
    """Return the worker processes that must leave when a worker or node is drained.

    Processes that start later are not affected.
    """
    processes: list[Member | WorkerRegistered] = [*state.ring, *state.registered.values()]
    return frozenset(
        (process.worker, process.incarnation)
        for process in processes
        if target in (process.worker, process.node)
    )


def _on_planned(state: ShardsState, plan: ShardsPlanned, seq: int) -> ShardsState:
    state = dataclasses.replace(state, plan_seq=max(seq, state.plan_seq))
    if state.plan is not None and _recency(plan) <= _recency(state.plan):
        return state

    speeds = state.speeds
    if state.world is not None and state.world.generation == plan.generation:
        speeds = speed.with_measurements(speeds, state.ring, plan.speeds)
    return dataclasses.replace(state, plan=plan, speeds=speeds)


def _recency(plan: ShardsPlanned) -> tuple[int, int]:
    return plan.generation, plan.version
