"""Proposes the next membership of a job in ring mode, and describes the reason for it.

While a ring exists, a change needs a cause: a member has failed or left, a link has broken, a worker is ready to
join, or a spare can be promoted. Without a ring, one starts as soon as `admission.may_begin` allows it. Until then,
the job is published as paused, together with what it is waiting for.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reknit.events import Evidence, Member, TargetsSet, WorldChanged
from reknit.runtime.formatting import counted
from reknit.status.worker_counts import headcount

from . import ring_order, topology
from .admission import (
    at_the_door,
    booting,
    enough,
    is_suspect,
    joiners,
    joins_due,
    learning,
    may_begin,
    members_without,
    outside,
    saves_first,
    status_of,
    targets,
    welcome,
)
from .failure_detector import Verdict, gone_due, observe, relink_due, removable
from .quarantine import Quarantine
from .ring_order import first_order, order_to_learn, order_without, route_round
from .state import LogState, View, Worker, links_with_this_break

BOOT = 60.0
"""Seconds that processes which were started may take to come up; before, that they are not there yet is no news."""
START = 15.0  # ... and that agents may take to start the first of them.
ANNOUNCE_EVERY = 1.0  # seconds between two announcements of a paused world in which only the waiting changed


def propose(view: View, verdict: Verdict, now: float) -> WorldChanged | None:
    """Return the next world if one is due."""
    record, sight = view.record, view.sight
    if not record.open:
        return None
    staying = [m for m in record.members if m.worker not in verdict.gone]
    if staying and record.knit:
        return _next(view, verdict, now)
    if record.completed() or record.stop is not None:
        return None  # the run only ends
    inside = [record.workers[m.worker] for m in staying]
    there = [*inside, *welcome(record, sight, now)]
    if not enough(record, there):
        there = [*inside, *outside(record)]
    if not removable(record, verdict) or gone_due(record, sight, verdict, now):
        heard = [w for w in there if not is_suspect(record, sight, w, now)]
        heirs = [w for w in heard if w.current]
        alone = saves_first(record, [w.member("active") for w in heirs])  # all that have the state leave with it
        if heirs and (enough(record, heard) or alone):
            return _first(view, verdict, heard, heirs)
    if may_begin(record, sight, there, now):
        return _first(view, verdict, there, ())
    return _announce(view, verdict, there, now)


def propose_targets(view: View) -> TargetsSet | None:
    """Return how many workers each node shall keep, if the nodes were not told so."""
    record = view.record
    wanted = targets(record)
    if not record.open or record.completed() or record.stop is not None or wanted == record.targets:
        return None
    if not wanted:
        return None  # the list of hosts says no numbers any more: nodes keep what they have
    nodes = counted(len(wanted), "node")
    scaled = f"scaled to {counted(record.scaled or 0, 'worker')} on {nodes}"
    return TargetsSet(
        run=record.run,
        targets=wanted,
        reason=scaled if record.scaled is not None else f"the list of hosts gives numbers for {nodes}",
        decided_by=view.proposer,
        spares=record.spec.spares if record.spec is not None else 0,
    )


def _next(view: View, verdict: Verdict, now: float) -> WorldChanged | None:
    """A world that follows while a ring exists."""
    record, sight = view.record, view.sight
    coming, learners = joiners(record, sight, verdict.gone, now), learning(record, verdict.gone)
    relink = relink_due(record, sight, verdict, now)
    promote = not removable(record, verdict) and members_without(record, (), joiners=()) != record.members
    join = bool(coming) and joins_due(sight, now, others=bool(learners))
    stopped = record.world is not None and record.world.status == "paused"
    save = stopped and saves_first(record, [m for m in record.members if m.worker not in verdict.gone])
    if not (relink or promote or join or save or gone_due(record, sight, verdict, now)):
        return None
    members = members_without(record, verdict.gone, joiners=coming)
    shut = at_the_door(record, sight, now)
    if (learners or shut) and status_of(record, members)[0] == "paused":
        # rather with those who still learn, or are kept out, than not at all: they go on learning in the ring
        coming, learners, shut = outside(record), (), {}
        members = members_without(record, verdict.gone, joiners=coming)
    clauses = _why_gone(record, verdict)
    evidence: list[Evidence] = []
    apart: frozenset[str] = frozenset()
    if relink and not clauses:
        clauses.append(_why_relinked(record))
        evidence = [observe("ring", b.peer, b.worker, b.error) for b in record.breaks]
        apart = _apart(record)
        if apart:
            members = members_without(record, verdict.gone | apart, joiners=coming)
            linkage = record.linkage.after(record.members, record.breaks)
            evidence = [*ring_order.partition_evidence(sorted(apart), {m.worker for m in members}, linkage)]
        members, rerouted = _rerouted(record, members)
        clauses += [_why_apart(sorted(apart))] if apart else [rerouted] if rerouted else []
    clauses += _why_promoted(record.members, members) + _why_joined(coming, members)
    clauses += ["it runs once more, for a checkpoint before they leave"] if save else []
    clauses += _who_learns(learners) + _who_is_kept_out(shut)
    return _world(view, verdict, members, clauses, evidence=evidence, apart=tuple(sorted(apart)))


def _apart(record: LogState) -> frozenset[str]:
    """Members that are put out because no ring with them can be linked; nobody, if the others could not go on."""
    linkage = record.linkage.after(record.members, record.breaks)
    stay = ring_order.surviving_partition(record.members, linkage, record.relinks, record.workers, record.apart)
    if len(stay) == len(record.members) or status_of(record, stay)[0] == "paused":
        return frozenset()
    return frozenset(m.worker for m in record.members) - {m.worker for m in stay}


def _rerouted(record: LogState, members: tuple[Member, ...]) -> tuple[tuple[Member, ...], str]:
    """Order the ring round what cannot be linked, else to find out more, else round what broke repeatedly."""
    linkage, counts = record.linkage.after(record.members, record.breaks), links_with_this_break(record)
    inside = {m.worker for m in members}
    unmade = [link for link in sorted(linkage.unmade) if inside.issuperset(link)]
    order = order_without(members, linkage.unmade, counts) if unmade else None
    if order is None:
        learns = order_to_learn(members, linkage) if unmade else None
        if learns is None:
            return route_round(members, counts)
        return learns, "no order avoids the links that cannot be made: those that were not tried yet are"
    named = _join_names([f"{a}→{b}" for a, b in unmade])
    return order, f"{named} cannot be linked: another order is tried" if order != members else ""


def _first(view: View, verdict: Verdict, there: Sequence[Worker], heirs: Sequence[Worker]) -> WorldChanged:
    """The world in which a ring begins; `heirs`: who has the state although the ring before is lost."""
    record = view.record
    members = first_order(there, record.most_active, topology.of(record, view.sight))
    expected = record.most_active + (record.spec.spares if record.spec else 0)
    begins = "the ring begins again" if record.began else "the ring begins"
    clauses = [*_why_gone(record, verdict), f"{begins}: {len(there)} of {expected} workers registered"]
    clauses += _who_carries_on(heirs)
    return _world(view, verdict, members, clauses)


def _announce(view: View, verdict: Verdict, there: Sequence[Worker], now: float) -> WorldChanged | None:
    """A paused world, when everybody was lost, or when too few have come for a while."""
    record, sight = view.record, view.sight
    # by the log alone: nobody steps in it, and what is measured anew each second is no reason for another world
    members = first_order(there, record.most_active, topology.of(record))
    clauses = _why_gone(record, verdict)
    if removable(record, verdict):
        due = gone_due(record, sight, verdict, now)
        return _world(view, verdict, members, clauses, paused=True) if due else None
    patience = record.spec.last_call if record.spec else 0.0
    if booting(record):
        patience += BOOT
    elif not record.started:
        patience += START
    since = sight.ringless_since
    if since is None or now - since < patience or now - sight.world_at < ANNOUNCE_EVERY:
        return None
    status, awaiting = status_of(record, members)
    world = record.world
    if status == "running" or (world is not None and (world.members, world.awaiting) == (members, awaiting)):
        return None
    return _world(view, verdict, members, clauses, paused=True)


def finished(view: View) -> WorldChanged | None:
    """The last world of a run that is over: who took part at the end, so that nobody thinks itself evicted."""
    record = view.record
    if record.over is None or record.world is None or record.world.status == "finished":
        return None
    return WorldChanged(
        generation=record.generation + 1,
        run=record.run,
        status="finished",
        members=record.members,
        reason=f"the run {record.over.outcome}: {record.over.reason}" if record.over.reason else record.over.outcome,
        decided_by=view.proposer,
        restarts=record.restarts,
    )


def _world(
    view: View,
    verdict: Verdict,
    members: Sequence[Member],
    clauses: Sequence[str],
    *,
    evidence: Sequence[Evidence] = (),
    paused: bool = False,
    apart: tuple[str, ...] = (),
) -> WorldChanged:
    """Make the event; `clauses` say what happened, the outlook is added."""
    record = view.record
    status, awaiting = status_of(record, members)
    if paused and status == "running":  # enough are there, but others are still expected
        status, awaiting = "paused", "the last call for more workers to end"
    before = record.lives
    after = {(m.worker, m.incarnation) for m in members}
    added = tuple(m.worker for m in members if (m.worker, m.incarnation) not in before)
    dead = [e for about in verdict.dead.values() for e in about]
    slots = record.terms.slots if record.terms else 0
    outlook = _describe_outlook(members, status, slots=slots, goes_on=record.knit and len(added) < len(members))
    return WorldChanged(
        generation=record.generation + 1,
        run=record.run,
        status=status,
        members=tuple(members),
        reason="; ".join([*clauses, outlook]),
        evidence=(*dead, *evidence, *(observe("join", name, name, "registered", certain=False) for name in added)),
        decided_by=view.proposer,
        removed=tuple(m.worker for m in record.members if (m.worker, m.incarnation) not in after),
        added=added,
        awaiting=awaiting,
        leaving=tuple(m.worker for m in members if record.is_leaving(m)),
        restarts=record.restarts,
        planned=_is_planned(record, verdict, status),
        apart=apart,
        first_generation=_first_generation(record.world, record.generation + 1),
    )


def _first_generation(previous: WorldChanged | None, generation: int) -> int:
    """Return the first generation in which the run was running, or ``generation`` if it has only been paused so far."""
    if previous is None or (previous.status == "paused" and previous.first_generation == previous.generation):
        return generation
    return previous.first_generation


def _is_planned(record: LogState, verdict: Verdict, status: str) -> bool:
    """Return whether the next membership change is graceful: every link of the current ring still works.

    Workers then finish the current step and switch at a step boundary. Any other change breaks the links immediately.
    """
    if not record.knit or record.world is None or record.world.status != "running" or status != "running":
        return False  # there is no step in flight, or nobody shall take another one
    if verdict.dead or record.breaks or record.completed():
        return False  # the step cannot go round, or it is the last one
    done = [m for m in record.members if m.worker in verdict.done]
    return len(done) < len(record.members) and all(_by_its_own_word(record, m.worker, m.incarnation) for m in done)


def _by_its_own_word(record: LogState, worker: str, incarnation: int) -> bool:
    """True if it left after it had handed its slots over; one that was ended before has taken its links along."""
    ending = record.endings[worker, incarnation]
    return ending.evidence.source == "leave" and ending.evidence.observer == worker


# --------------------------------------------------------------------------------------------- Descriptions of a change


_LISTED = 4
_BRIEFLY = {
    "exit": "their agents reaped them or their scripts raised",
    "dying": "their processes end",
    "refused": "nobody listens at their addresses any more",
    "leave": "their agents left",
    "audit": "they read or compute other than the others",
    "join": "their agents were started anew, or others have taken their places",
    "disconnect": "silent, and seen to be gone on another channel",
    "heartbeat": "silent, and seen to be gone on another channel",
    "progress": "others wait for them",
}


def _join_names(items: Sequence[str]) -> str:
    """Join names: `a`, `a and b`, `a, b and c`; long lists are cut."""
    if len(items) > _LISTED:
        items = [*items[: _LISTED - 1], f"{len(items) - _LISTED + 1} more"]
    return items[0] if len(items) == 1 else f"{', '.join(items[:-1])} and {items[-1]}" if items else "nobody"


def _why_dead(evidence: Sequence[Evidence]) -> str:
    """Say what is known about a dead member, each kind once."""
    said = [e.detail for e in evidence if e.source != "ring"]
    ring = [e.detail for e in evidence if e.source == "ring"]
    return ", ".join(dict.fromkeys(said + (ring if len(ring) < 2 else ["its ring neighbours lost it"])))


def _why_gone(record: LogState, verdict: Verdict) -> list[str]:
    """One clause for those of the world who died, one for those who left or finished."""
    clauses = _why_died(record, verdict)
    done = {m.worker: record.ending(m) for m in record.members if m.worker in verdict.done}
    finished = [worker for worker, ending in done.items() if ending is not None and ending.complete]
    left = [worker for worker in done if worker not in finished]
    clauses += [f"{_join_names(left)} left as asked"] if left else []
    return clauses + ([f"{_join_names(finished)} finished"] if finished else [])


def _why_died(record: LogState, verdict: Verdict) -> list[str]:
    """Each death with what is known about it; many at once are told together, by the evidence that settled it."""
    dead = [m.worker for m in record.members if m.worker in verdict.dead]
    if len(dead) < _LISTED:
        few: dict[tuple[str, str], list[str]] = {}
        for worker in dead:
            why = _why_dead(verdict.dead[worker])
            # Workers that were replaced for the same reason, such as a restart of their agent, share one clause.
            replaced = verdict.dead[worker][0].source == "join"
            few.setdefault((why, "" if replaced else worker), []).append(worker)
        return [f"{_join_names(workers)} died: {why}" for (why, _), workers in few.items()]
    groups: dict[str, list[str]] = {}
    for worker in dead:
        evidence = verdict.dead[worker]
        settled = next((e for e in evidence if e.certain), evidence[0])
        groups.setdefault(settled.source, []).append(worker)
    return [f"{_join_names(workers)} died: {_BRIEFLY.get(source, source)}" for source, workers in groups.items()]


def _why_joined(joiners: Sequence[Worker], members: Sequence[Member]) -> list[str]:
    """Say who came, who came back with state, and who is a spare."""
    spares = {m.worker for m in members if m.role == "spare"}
    clauses = []
    back = [w for w in joiners if w.has_state_of >= 0]
    active = [w.worker for w in joiners if w not in back and w.worker not in spares]
    spare = [w.worker for w in joiners if w not in back and w.worker in spares]
    if active:
        clauses.append(f"{_join_names(active)} joined")
    if spare:
        clauses.append(f"{_join_names(spare)} joined as {'a spare' if len(spare) == 1 else 'spares'}")
    clauses += [f"{w.worker} came back with the state of step {w.has_state_of}" for w in back]
    return clauses


def _who_learns(candidates: Sequence[Worker]) -> list[str]:
    """Say who has registered and stays outside for now."""
    one = len(candidates) == 1
    return [f"{_join_names([w.worker for w in candidates])} still {'learns' if one else 'learn'}"] if candidates else []


def _who_is_kept_out(shut: Mapping[str, Quarantine]) -> list[str]:
    """Say which nodes' new workers have to wait, and why."""
    return [f"{node} is kept out ({why.reason})" for node, why in sorted(shut.items())]


def _who_carries_on(heirs: Sequence[Worker]) -> list[str]:
    """Say who has the state although nobody of the ring before is left."""
    has = "has" if len(heirs) == 1 else "have"
    return [f"{_join_names([w.worker for w in heirs])} {has} the state, caught up in time"] if heirs else []


def _why_promoted(before: Sequence[Member], members: Sequence[Member]) -> list[str]:
    """Say which spares became active."""
    spares = {m.worker for m in before if m.role == "spare"}
    promoted = [m.worker for m in members if m.role == "active" and m.worker in spares]
    take = "takes" if len(promoted) == 1 else "take"
    return [f"{_join_names(promoted)} {take} over from the spares"] if promoted else []


def _why_relinked(record: LogState) -> str:
    """Say which link broke and who reported it."""
    told = next((b for b in record.breaks if b.diverged), None)
    if told is not None:
        return f"{told.worker} broke the ring because bits differ ({told.error}), all live"
    first = record.breaks[0]
    error = f": {first.error}" if first.error else ""
    return f"the link {first.worker}–{first.peer} broke ({first.worker} lost its {first.side}{error}), all live"


def _why_apart(out: Sequence[str]) -> str:
    """Say who is put out because the ring is split."""
    one = len(out) == 1
    return (
        f"no order of the ring avoids the links that cannot be made: {_join_names(out)} "
        f"{'is' if one else 'are'} put out until {'it reaches' if one else 'they reach'} the others again"
    )


def _describe_outlook(members: Sequence[Member], status: str, *, slots: int, goes_on: bool) -> str:
    """Say how it goes on."""
    one, crew = len(members) == 1, headcount(members, slots)
    if status == "paused":
        return "too few to go on" if members else "nobody is left"  # who is awaited stands beside it
    does = ("goes on" if one else "go on") if goes_on else ("begins" if one else "begin")
    return f"{crew} {does}"
