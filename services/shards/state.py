"""The shards service's state for one job, derived from the event log and from heartbeats."""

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

# ------------------------------------------------------------------------- Workers that hold the current training state
# If no member has the state, as in a run's first generation, all members count as current, because
# they all receive the same state before their first step. Any later worker is syncing until its
# current incarnation publishes `worker.caught_up`. If it syncs before it is admitted, it gets slots
# from its first step. A restarted worker must sync again, so workers are identified by ID and
# incarnation.


Key = tuple[str, int]  # Worker ID and incarnation.


def key_of(member: Member) -> Key:
    """Return a member's worker ID and incarnation."""
    return member.worker, member.incarnation


# --------------------------------------------------------------------------------------------------- The state of a job


@dataclasses.dataclass(frozen=True, slots=True)
class ShardsState:
    """The shards service's state for one job."""

    job: str  # The job's name.
    run: str = ""  # ID of the current run; empty before the first run.
    over: bool = False  # Whether the run has finished.
    min_nodes: int = 1  # The minimum number of nodes, below which the job pauses.
    world: WorldChanged | None = None  # The run's latest membership.
    world_trace: str = ""  # Traceparent of the latest membership change.
    members: frozenset[Key] = frozenset()
    # The latest registration of each worker in this run.
    registered: Mapping[str, WorkerRegistered] = dataclasses.field(default_factory=dict)
    # The run's sample schedule, once a member has reported it.
    sample_schedule: SampleSchedule | None = None
    # Workers that have the current training state, including non-members.
    current: frozenset[Key] = frozenset()
    leaving: frozenset[Key] = frozenset()  # Workers that are leaving or being drained.
    plan: ShardsPlanned | None = None  # The run's latest assignment of slots.
    # Stream sequence of the job's latest plan, for compare-and-set; 0 if there is none.
    plan_seq: int = 0
    # Prior estimates, which outlive a run.
    speeds: speed.Speeds = dataclasses.field(default_factory=dict)
    # Speed measurements from heartbeats.
    tracker: SpeedTracker = dataclasses.field(default_factory=SpeedTracker)
    leases: Leases = dataclasses.field(default_factory=Leases)  # The state of leased work items.
    granted_seq: int = 0  # Stream sequence of the latest `lease.granted`, for compare-and-set.
    # Monotonic time of each recent publication request, by publication ID.
    requested_at: Mapping[str, float] = dataclasses.field(default_factory=dict)

    @property
    def seconds(self) -> dict[str, float]:
        """The smoothed compute time per micro-batch, in seconds, of each worker that has been measured."""
        members = self.world.members if self.world else ()
        return {
            m.worker: self.tracker.seconds[key_of(m)]
            for m in members
            if key_of(m) in self.tracker.seconds
        }


def apply_event(state: ShardsState, event: Event, seq: int, trace: str) -> ShardsState:  # noqa: PLR0911 - one case per event type
    """Return a job's work assignment state after applying one event from the event log."""
    match event:
        case JobSubmitted():
            begins = lifecycle.is_run_start(event, state.run, over=state.over)
            return (
                dataclasses.replace(_reset_for_new_run(state, event.run), min_nodes=event.min_nodes)
                if begins
                else state
            )
        case JobFinished() if lifecycle.is_run_end(event, state.run, over=state.over):
            return dataclasses.replace(state, over=True)
        case AgentJoined() if (speed := labels.speed_of(event.labels)) is not None:
            return dataclasses.replace(
                state, speeds=with_node_label(state.speeds, event.node, speed)
            )
        case WorkerRegistered():
            return _record_registration(state, event)
        case WorldChanged(mode="ring"):
            return _world(
                state if event.run == state.run else _reset_for_new_run(state, event.run),
                event,
                trace,
            )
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
            return _planned(state, event, seq)
        case CheckpointRestored() if event.run == state.run:
            return _mark_restored(state, event)
        case _:
            return state


def apply_heartbeat(state: ShardsState, heartbeat: WorkerHeartbeat) -> ShardsState:
    """Update a worker's measured speed from its heartbeat.

    Heartbeats from an outdated membership are ignored.
    """
    world = state.world
    key = (heartbeat.worker, heartbeat.incarnation)
    if world is None or heartbeat.generation != world.generation or key not in state.members:
        return state
    return dataclasses.replace(state, tracker=state.tracker.observe(heartbeat))


def _record_registration(state: ShardsState, event: WorkerRegistered) -> ShardsState:
    """Record a worker's registration.

    A restarted worker counts as unsynced, but one that only reconnected does not.
    """
    now = (event.worker, event.incarnation)
    current = frozenset(
        key for key in state.current if key[0] != event.worker or key == now or key in state.members
    )
    state = dataclasses.replace(
        state, registered={**state.registered, event.worker: event}, current=current
    )
    if (
        state.sample_schedule is None and state.world is not None
    ):  # After a log loss, the membership precedes the registrations.
        state = dataclasses.replace(state, sample_schedule=_sample_schedule(state, state.world))
    return state


def _mark_synced(state: ShardsState, event: WorkerCaughtUp) -> ShardsState:
    """Mark a worker as having the training state, if it is a member or has registered in this run."""
    key = (event.worker, event.incarnation)
    registration = state.registered.get(event.worker)
    outside = (
        registration is not None
        and registration.run == state.run
        and registration.incarnation == event.incarnation
    )
    return (
        dataclasses.replace(state, current=state.current | {key})
        if outside or key in state.members
        else state
    )


def _mark_restored(state: ShardsState, event: CheckpointRestored) -> ShardsState:
    """Mark the worker that restored a checkpoint as having the training state."""
    restored = (
        {key_of(m) for m in state.world.members if m.worker == event.worker}
        if state.world
        else set()
    )
    return dataclasses.replace(state, current=state.current | restored)


def _reset_for_new_run(state: ShardsState, run: str) -> ShardsState:
    """Reset the shards service's state for a new run, keeping the speed estimates, leases and log positions."""
    kept = {w: r for w, r in state.registered.items() if r.run == run}
    fresh = ShardsState(
        state.job, run=run, registered=kept, plan_seq=state.plan_seq, speeds=state.speeds
    )
    return dataclasses.replace(fresh, leases=state.leases, granted_seq=state.granted_seq)


def _world(state: ShardsState, world: WorldChanged, trace: str) -> ShardsState:
    if state.world is not None and world.generation <= state.world.generation:
        return state
    keys = frozenset(map(key_of, world.members))
    return dataclasses.replace(
        state,
        world=world,
        world_trace=trace,
        members=keys,
        sample_schedule=state.sample_schedule or _sample_schedule(state, world),
        current=_synced_workers(state, world, keys),
        leaving=state.leaving & keys,
        tracker=state.tracker.retain_workers(keys),
    )


def _synced_workers(
    state: ShardsState, world: WorldChanged, keys: frozenset[Key]
) -> frozenset[Key]:
    """Return the workers that have the current training state after a membership change."""
    inside = keys & state.current
    if world.status == "running" and not inside:
        inside = keys  # All members receive the same state before their first step.
    return inside | (state.current - state.members)


def _sample_schedule(state: ShardsState, world: WorldChanged) -> SampleSchedule | None:
    registration = next(
        (state.registered[m.worker] for m in world.members if m.worker in state.registered), None
    )
    return known_schedule(registration.terms) if registration else None


def _drain_targets(state: ShardsState, target: str) -> frozenset[Key]:
    """Return the worker processes that must leave when a worker or node is drained.

    Later ones are not affected.
    """
    members = state.world.members if state.world else ()
    inside = {key_of(m) for m in members if target in (m.worker, m.node)}
    waiting = {
        (r.worker, r.incarnation) for r in state.registered.values() if target in (r.worker, r.node)
    }
    return frozenset(inside | waiting)


def _planned(state: ShardsState, plan: ShardsPlanned, seq: int) -> ShardsState:
    state = dataclasses.replace(state, plan_seq=max(seq, state.plan_seq))
    is_latest = state.plan is None or (plan.generation, plan.version) > (
        state.plan.generation,
        state.plan.version,
    )
    if not is_latest:
        return state
    members = (
        state.world.members
        if state.world is not None and state.world.generation == plan.generation
        else ()
    )
    return dataclasses.replace(
        state, plan=plan, speeds=speed.with_measurements(state.speeds, members, plan.speeds)
    )
