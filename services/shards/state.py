"""The shards service's state for one job, derived from the event log and from heartbeats."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from reknit.config import labels
from reknit.events import (
    AgentJoined,
    CheckpointRestored,
    DrainAsked,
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
from reknit.leases.state import Leases
from reknit.run import lifecycle
from reknit.sampling.sample_order import SampleSchedule, known_course

from . import speed
from .speed import Pace, with_node_label

# ------------------------------------------------------------------------- Workers that hold the current training state
# At a run's first world nobody has state, or all of it was lost: then every member is current, since all receive the
# donor's state before they step. From then on a newcomer is a learner until it says `worker.caught_up` in its present
# incarnation: before it enters a world, if it learned beside the ring, so that it has slots from its first step there;
# or as a member. A restarted worker is a newcomer: what counts is (worker, incarnation), never the name alone.


Key = tuple[str, int]  # (worker, incarnation)


def key_of(member: Member) -> Key:
    """Return the key of a member."""
    return member.worker, member.incarnation


# --------------------------------------------------------------------------------------------------- The state of a job


@dataclasses.dataclass(frozen=True, slots=True)
class View:
    """One job."""

    job: str  # its name
    run: str = ""  # the run that goes on; empty before the first
    over: bool = False  # True once the run is finished
    least: int = 1  # nodes without which it waits
    world: WorldChanged | None = None  # the newest world of the run, None before the first
    world_trace: str = ""  # traceparent of the world's publication
    members: frozenset[Key] = frozenset()  # who is in the world
    # worker -> its newest registration in this run.
    registered: Mapping[str, WorkerRegistered] = dataclasses.field(default_factory=dict)
    course: SampleSchedule | None = None  # the run's course; None until a member of a world told its terms
    current: frozenset[Key] = frozenset()  # who holds current state, in the world or outside it
    leaving: frozenset[Key] = frozenset()  # who asked, or was asked, to leave
    plan: ShardsPlanned | None = None  # the newest plan of the run
    # log sequence of the job's newest plan of any run, 0 if there is none: what a new one must follow.
    plan_seq: int = 0
    speeds: speed.Speeds = dataclasses.field(default_factory=dict)  # what is known of them, from earlier runs too
    pace: Pace = dataclasses.field(default_factory=Pace)  # measured speed
    leases: Leases = dataclasses.field(default_factory=Leases)  # shards that any worker takes
    granted_seq: int = 0  # log sequence of the job's newest `lease.granted`: what a new one must follow
    # id of a publication asked for -> monotonic time; it comes back from the log or is asked for again.
    asked: Mapping[str, float] = dataclasses.field(default_factory=dict)

    @property
    def seconds(self) -> dict[str, float]:
        """Smoothed compute seconds a slot of the members of the world that were measured."""
        members = self.world.members if self.world else ()
        return {m.worker: self.pace.seconds[key_of(m)] for m in members if key_of(m) in self.pace.seconds}


def see(view: View, event: Event, seq: int, trace: str) -> View:  # noqa: PLR0911 - a table
    """Take in one event of the log."""
    match event:
        case JobSubmitted():
            begins = lifecycle.begins(event, view.run, over=view.over)
            return dataclasses.replace(_run(view, event.run), least=event.min_nodes) if begins else view
        case JobFinished() if lifecycle.ends(event, view.run, over=view.over):
            return dataclasses.replace(view, over=True)
        case AgentJoined() if (speed := labels.speed_of(event.labels)) is not None:
            return dataclasses.replace(view, speeds=with_node_label(view.speeds, event.node, speed))
        case WorkerRegistered():
            return _registered(view, event)
        case WorldChanged(mode="ring"):
            return _world(view if event.run == view.run else _run(view, event.run), event, trace)
        case WorkerCaughtUp():
            return _caught_up(view, event)
        case WorkerLeaving():
            return dataclasses.replace(view, leaving=view.leaving | {(event.worker, event.incarnation)})
        case DrainAsked(replace=False):  # who is replaced works until it leaves
            return dataclasses.replace(view, leaving=view.leaving | _meant(view, event.target))
        case ShardsPlanned():
            return _planned(view, event, seq)
        case CheckpointRestored() if event.run == view.run:
            return _restored(view, event)
        case _:
            return view


def hear(view: View, pulse: WorkerHeartbeat) -> View:
    """Take in a heartbeat; only members of the present generation count."""
    world = view.world
    key = (pulse.worker, pulse.incarnation)
    if world is None or pulse.generation != world.generation or key not in view.members:
        return view
    return dataclasses.replace(view, pace=view.pace.observe(pulse))


def _registered(view: View, event: WorkerRegistered) -> View:
    """A new incarnation begins without the state; the same one once more only has a new connection."""
    now = (event.worker, event.incarnation)
    current = frozenset(key for key in view.current if key[0] != event.worker or key == now or key in view.members)
    view = dataclasses.replace(view, registered={**view.registered, event.worker: event}, current=current)
    if view.course is None and view.world is not None:  # a log that was lost begins with the world
        view = dataclasses.replace(view, course=_course(view, view.world))
    return view


def _caught_up(view: View, event: WorkerCaughtUp) -> View:
    """Believe members, and whoever has registered in this run to become one."""
    key, told = (event.worker, event.incarnation), view.registered.get(event.worker)
    outside = told is not None and told.run == view.run and told.incarnation == event.incarnation
    return dataclasses.replace(view, current=view.current | {key}) if outside or key in view.members else view


def _restored(view: View, event: CheckpointRestored) -> View:
    """Whoever restored has the state: the others learn from it."""
    told = {key_of(m) for m in view.world.members if m.worker == event.worker} if view.world else set()
    return dataclasses.replace(view, current=view.current | told)


def _run(view: View, run: str) -> View:
    """Begin another run: all is forgotten but what spans runs: the ends of logs, how fast nodes are, and leases."""
    kept = {w: r for w, r in view.registered.items() if r.run == run}
    fresh = View(view.job, run=run, registered=kept, plan_seq=view.plan_seq, speeds=view.speeds)
    return dataclasses.replace(fresh, leases=view.leases, granted_seq=view.granted_seq)


def _world(view: View, world: WorldChanged, trace: str) -> View:
    if view.world is not None and world.generation <= view.world.generation:
        return view
    keys = frozenset(map(key_of, world.members))
    return dataclasses.replace(
        view,
        world=world,
        world_trace=trace,
        members=keys,
        course=view.course or _course(view, world),
        current=_current(view, world, keys),
        leaving=view.leaving & keys,
        pace=view.pace.keep(keys),
    )


def _current(view: View, world: WorldChanged, keys: frozenset[Key]) -> frozenset[Key]:
    """In a paused world nobody steps, so nobody comes by the state."""
    inside = keys & view.current
    if world.status == "running" and not inside:
        inside = keys  # nobody has it: all receive the donor's state before they step
    return inside | (view.current - view.members)


def _course(view: View, world: WorldChanged) -> SampleSchedule | None:
    told = next((view.registered[m.worker] for m in world.members if m.worker in view.registered), None)
    return known_course(told.terms) if told else None


def _meant(view: View, target: str) -> frozenset[Key]:
    """Return whom a drain means, by worker or node: those that are here now, not who comes later under the name."""
    members = view.world.members if view.world else ()
    inside = {key_of(m) for m in members if target in (m.worker, m.node)}
    waiting = {(r.worker, r.incarnation) for r in view.registered.values() if target in (r.worker, r.node)}
    return frozenset(inside | waiting)


def _planned(view: View, plan: ShardsPlanned, seq: int) -> View:
    view = dataclasses.replace(view, plan_seq=max(seq, view.plan_seq))
    newest = view.plan is None or (plan.generation, plan.version) > (view.plan.generation, view.plan.version)
    if not newest:
        return view
    members = view.world.members if view.world is not None and view.world.generation == plan.generation else ()
    return dataclasses.replace(view, plan=plan, speeds=speed.with_measurements(view.speeds, members, plan.speeds))
