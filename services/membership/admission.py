"""Decides which workers and nodes take part in a job.

This covers the admission of joining workers, the quorum that a ring needs to start and to run, the list of hosts,
and the number of workers on each node.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from reknit.config import host_list
from reknit.events import JobSubmitted, ListedHost, Member

from . import topology
from .observations import is_silent, spoke_since
from .quarantine import Quarantine, door
from .ring_order import first_order, next_order
from .state import LocalObservations, LogState, Node, Worker
from .topology import natural

# ------------------------------------------------------------------------------------------------------ Joining workers
# While a ring runs and somebody in it has the state, a newcomer is a *candidate*: it learns beside the ring, from
# members of the newest world, and says `worker.caught_up`; only then a world takes it in, so nobody ever waits for it.
# Without such a ring (the run begins, the world is paused, everybody or all state was lost) there is nothing to learn
# from: all that have registered count, and learn in the ring.
#
# Workers of a quarantined node wait, unless the run cannot continue without them.


JOIN_WINDOW = 0.1  # seconds that a joiner waits for others, so that several come in with one world
JOIN_PATIENCE = 1.0  # ... and for others that still learn.
QUIET_AFTER_WORLD = 0.3  # seconds after a world change in which joiners wait longer


def outside(record: LogState) -> tuple[Worker, ...]:
    """Workers that wait to be let in, in order of arrival: none that is on its way out, nobody when the run ends."""
    if record.completed() or record.stop is not None:
        return ()
    return tuple(w for w in record.waiting if not record.is_leaving(w.member("active")))


def joiners(record: LogState, sight: LocalObservations, gone: Collection[str], now: float) -> tuple[Worker, ...]:
    """Workers that the next world takes in, in order of arrival.

    While a ring runs: those that have caught up, are not kept out and not under suspicion; a silent one would hold up
    the ring as soon as it is in.
    """
    workers = outside(record)
    if not record.teaches(gone):
        return workers
    shut = kept_out(record, sight, now)
    return tuple(w for w in workers if w.current and w.node not in shut and not is_suspect(record, sight, w, now))


def kept_out(record: LogState, sight: LocalObservations, now: float) -> dict[str, Quarantine]:
    """Nodes whose new workers are not let in now, each with the reason."""
    return door(record.dampers, now + sight.ahead)


def at_the_door(record: LogState, sight: LocalObservations, now: float) -> dict[str, Quarantine]:
    """The same, only nodes that have workers waiting."""
    waiting = {w.node for w in outside(record)}
    return {node: why for node, why in kept_out(record, sight, now).items() if node in waiting}


def welcome(record: LogState, sight: LocalObservations, now: float) -> tuple[Worker, ...]:
    """Workers outside whose nodes are not kept out, in order of arrival."""
    shut = kept_out(record, sight, now)
    return tuple(w for w in outside(record) if w.node not in shut)


def learning(record: LogState, gone: Collection[str]) -> tuple[Worker, ...]:
    """Candidates that have not caught up yet, in order of arrival."""
    return tuple(w for w in outside(record) if not w.current) if record.teaches(gone) else ()


def joins_due(sight: LocalObservations, now: float, *, others: bool) -> bool:
    """True if the joiners that wait have waited long enough for others."""
    since = sight.joins_since
    window = JOIN_PATIENCE if others else JOIN_WINDOW
    return since is not None and now >= max(since + window, sight.world_at + QUIET_AFTER_WORLD)


def is_suspect(record: LogState, sight: LocalObservations, worker: Worker, now: float) -> bool:
    """True if there is anything at all against a worker that is in no ring; for a member that would not be enough."""

    def taken_back(what: str) -> bool:
        at = sight.noticed.get((what, worker.worker))
        return at is None or spoke_since(record, sight, worker.worker, at)

    return (
        worker.worker in sight.disconnected
        or is_silent(sight, worker.worker, now)
        or (bool(worker.frozen) and not taken_back("frozen"))
        or (bool(worker.unreachable) and not taken_back("unreachable"))
    )


# ------------------------------------------------------------------------------------------------------ Quorum and size
# A ring begins when all expected workers are there, or when the minimum of nodes is there and `last_call` has passed.
# That holds for the first world of a run and again whenever nobody is left.


def nodes_of(members: Collection[Member] | Collection[Worker]) -> frozenset[str]:
    """Distinct nodes of members or workers."""
    return frozenset(m.node for m in members)


def enough(record: LogState, members: Collection[Member] | Collection[Worker]) -> bool:
    """True if the minimum of nodes is there with at least one worker each."""
    return record.spec is not None and len(members) > 0 and len(nodes_of(members)) >= record.spec.min_nodes


def booting(record: LogState) -> bool:
    """True if the processes that were started would be enough once they have registered."""
    coming = record.living.keys() - {w.life for w in record.workers.values()}
    return record.spec is not None and bool(coming) and len(set(record.living.values())) >= record.spec.min_nodes


def _is_complete(record: LogState, workers: Collection[Worker]) -> bool:
    """True if all workers that are expected have registered: nobody is waited for."""
    spec = record.spec
    if spec is None or not workers:
        return False
    if record.world is not None and record.world.status == "paused" and record.began:
        # Everybody was lost: those nodes that are still there send their workers again, no others are due.
        there = [node for node in record.nodes.values() if not node.left]
        return len(workers) >= sum(node.nproc for node in there) > 0 or len(workers) >= record.most_active
    refused = {worker for worker, _ in record.refusals} - {w.worker for w in workers}
    return len(workers) + len(refused) >= record.most_active + spec.spares


def may_begin(record: LogState, sight: LocalObservations, workers: Collection[Worker], now: float) -> bool:
    """True if a ring may begin with these workers now."""
    if not enough(record, workers) or record.spec is None:
        return False
    since = sight.ready_since
    return _is_complete(record, workers) or (since is not None and now - since >= record.spec.last_call)


def members_without(record: LogState, gone: Collection[str], *, joiners: Sequence[Worker]) -> tuple[Member, ...]:
    """Members of the next world in ring order."""
    stay = [m for m in record.members if m.worker not in gone]
    if not stay:
        return first_order(joiners, record.most_active, topology.of(record))
    current = {w.worker for w in record.workers.values() if w.current}
    return next_order(record.members, gone, joiners, record.most_active, current, topology=topology.of(record))


def status_of(record: LogState, members: Collection[Member]) -> tuple[Literal["running", "paused"], str]:
    """Status of a world of these members, and what is awaited if it is paused."""
    spec = record.spec
    if spec is None or enough(record, members) or (record.completed() and members) or saves_first(record, members):
        return "running", ""
    return "paused", _describe_awaited(spec, members)


def saves_first(record: LogState, members: Collection[Member]) -> bool:
    """True if one of them leaves and has steps that no checkpoint has: the ring runs on until one has them.

    The results are the same bits with however many nodes; the minimum only says with how few training is worth while.
    """
    known = ((m, record.workers.get(m.worker)) for m in members)
    return any(w is not None and w.incarnation == m.incarnation and w.leaving and w.unsaved for m, w in known)


def _describe_awaited(spec: JobSubmitted, members: Collection[Member]) -> str:
    """Say what is missing."""
    have = sorted(nodes_of(members), key=natural)
    if not have:
        return "a worker" if spec.min_nodes == 1 else f"{spec.min_nodes} nodes with a worker each"
    missing = max(spec.min_nodes - len(have), 1)
    there = f"{', '.join(have)} {'is' if len(have) == 1 else 'are'} there"
    return f"{missing} more node{'s' if missing > 1 else ''} with a worker (at least {spec.min_nodes}; {there})"


def targets(record: LogState) -> dict[str, int]:
    """Node -> workers its agent shall keep; empty if neither a scaling nor a list of hosts says so.

    A job that was scaled is spread evenly over its nodes, within the room that a list of hosts gives them; else each
    listed node has the number of its host. From the record alone: two services must not disagree about it, else they
    would contradict each other for ever.
    """
    if record.spec is None or (record.scaled is None and not record.hosts):
        return {}
    rooms = _host_capacities(record)
    if not rooms:
        return {}
    if record.scaled is None:
        return {node: count for node, count in rooms.items() if count is not None}
    if record.scaled_for:  # a person may want more on a node than its processors are good for
        for name, most in rooms.items():
            own = record.nodes[name].room or most
            rooms[name] = own if most is None or own is None else min(most, own)
    return spread(record.scaled + (record.spec.spares if record.mode == "ring" else 0), rooms)


# ---------------------------------------------------------------------------------------------------- The list of hosts
# A list says who stays, so whatever makes it doubtful drains nobody: a name that resolves to nothing may be anybody's
# but those whose own name was taken off the list, and a list on which nobody is that is here is that of another
# cluster, or ahead of its time.


def match_hosts(nodes: Mapping[str, Node], hosts: Sequence[ListedHost]) -> dict[str, Node]:
    """Return the nodes with the host of the list that each is on."""
    listed = host_list.Listed(hosts)
    return {name: _on(node, listed.find(node.node, node.host, node.labels)) for name, node in nodes.items()}


def _on(node: Node, host: ListedHost | None) -> Node:
    listed_as = host.host if host is not None else node.listed_as
    return dataclasses.replace(node, on=host, listed_as=listed_as)


def unlisted(record: LogState) -> tuple[Node, ...]:
    """Nodes that must leave: they take part and are on no host of the list."""
    if not record.hosts:
        return ()
    there = [n for n in record.nodes.values() if not n.left]
    off = [n for n in there if n.on is None and not n.draining]
    if not off or all(n.on is None for n in there):
        return ()
    if not host_list.unresolved(record.hosts, (n.on for n in there)):
        return tuple(off)
    names = {host.host for host in record.hosts}
    return tuple(n for n in off if n.listed_as and n.listed_as not in names)


def _host_capacities(record: LogState) -> dict[str, int | None]:
    """Node that stays -> workers that it may have as the list says; None: the list does not say.

    Nodes on one host share its number evenly.
    """
    there = [n for n in record.nodes.values() if not n.left and not n.draining]
    there.sort(key=lambda n: natural(n.node))
    on: dict[str, list[str]] = {}
    slots: dict[str, int] = {}
    rooms: dict[str, int | None] = {}
    for node in there:
        host = node.on
        rooms[node.node] = None
        if host is not None and host.slots:
            on.setdefault(host.host, []).append(node.node)
            slots[host.host] = host.slots
    for name, nodes in on.items():
        base, extra = divmod(slots[name], len(nodes))
        rooms.update({node: base + (i < extra) for i, node in enumerate(nodes)})
    return rooms


def spread(workers: int, rooms: Mapping[str, int | None]) -> dict[str, int]:
    """Spread workers evenly over nodes, no more on one than it has room for; the earlier nodes get one more."""
    counts = dict.fromkeys(rooms, 0)
    left = workers
    while left > 0:
        open_ = [node for node, most in rooms.items() if most is None or counts[node] < most]
        if not open_:
            break
        # who still has room has as many as the others that have
        base = left // len(open_)
        for node in open_ if base else open_[:left]:
            most = rooms[node]
            more = max(base, 1) if most is None else min(max(base, 1), most - counts[node])
            counts[node] += more
            left -= more
    return counts
