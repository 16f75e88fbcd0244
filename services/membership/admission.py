"""Decides which workers and nodes take part in a job.

This covers the admission of joining workers, the quorum that a ring needs to start and to run, the
list of hosts, and the number of workers on each node.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from reknit.config import host_list
from reknit.events import JobSubmitted, ListedHost, Member, SizeLimits
from reknit.job.run import sizes

from . import topology
from .observations import has_heartbeat_since, is_unresponsive
from .quarantine import Quarantine, active_quarantines
from .ring.ring_order import first_order, next_order
from .state import LocalObservations, LogState, Node, Worker
from .topology import natural_sort_key

# ------------------------------------------------------------------------------------------------------ Joining workers
# While a ring is running and a member has the training state, a joining worker syncs outside the
# ring. The worker is admitted only after it has published `worker.caught_up`, so the ring never
# waits for it. Without such a ring (at the start, while paused, or after all state was lost), all
# registered workers are admitted and sync inside the ring.
#
# Workers of a quarantined node wait, unless the run cannot continue without them.


# Seconds to wait for more joining workers, so that one membership change admits them all.
JOIN_WINDOW = 0.1
JOIN_SYNC_WINDOW = 1.0  # Replaces `JOIN_WINDOW` while other joining workers are still syncing.
QUIET_AFTER_WORLD = 0.3  # Minimum seconds between a membership change and the next admission.


def waiting_workers(log_state: LogState) -> tuple[Worker, ...]:
    """Return the workers that are waiting to join the job, in arrival order.

    Empty if the run is ending.
    """
    if log_state.completed() or log_state.stop is not None:
        return ()
    return tuple(w for w in log_state.waiting if not log_state.is_leaving(w.member("active")))


def workers_to_admit(
    log_state: LogState, local: LocalObservations, gone: Collection[str], now: float
) -> tuple[Worker, ...]:
    """Return the workers that the next membership change admits, in arrival order.

    While a ring is running, a worker must have caught up, and must be neither quarantined nor
    suspect. An unresponsive worker would stall the ring as soon as it was admitted.
    """
    workers = waiting_workers(log_state)
    if not log_state.has_state_source(gone):
        return workers
    quarantined = quarantined_nodes(log_state, local, now)
    return tuple(
        w
        for w in workers
        if w.current and w.node not in quarantined and not is_suspect(log_state, local, w, now)
    )


def quarantined_nodes(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[str, Quarantine]:
    """Return the nodes whose new workers are currently not admitted, each with its quarantine."""
    return active_quarantines(log_state.dampers, now + local.ahead)


def quarantined_with_waiting_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[str, Quarantine]:
    """Return the quarantined nodes that have workers waiting for admission."""
    waiting = {w.node for w in waiting_workers(log_state)}
    return {
        node: why
        for node, why in quarantined_nodes(log_state, local, now).items()
        if node in waiting
    }


def admissible_workers(
    log_state: LogState, local: LocalObservations, now: float
) -> tuple[Worker, ...]:
    """Return the waiting workers whose nodes are not quarantined, in arrival order."""
    quarantined = quarantined_nodes(log_state, local, now)
    return tuple(w for w in waiting_workers(log_state) if w.node not in quarantined)


def syncing_joiners(log_state: LogState, gone: Collection[str]) -> tuple[Worker, ...]:
    """Return the joining workers that have not caught up yet, in arrival order."""
    return (
        tuple(w for w in waiting_workers(log_state) if not w.current)
        if log_state.has_state_source(gone)
        else ()
    )


def is_admission_due(local: LocalObservations, now: float, *, others: bool) -> bool:
    """Return whether the batching delay for joining workers has expired, so that they can be admitted together."""
    since = local.joins_since
    window = JOIN_SYNC_WINDOW if others else JOIN_WINDOW
    return since is not None and now >= max(since + window, local.world_at + QUIET_AFTER_WORLD)


def is_suspect(log_state: LogState, local: LocalObservations, worker: Worker, now: float) -> bool:
    """Return whether a worker that is waiting to join shows any sign of failure, such as missed heartbeats."""

    def retracted(what: str) -> bool:
        at = local.noticed.get((what, worker.worker))
        return at is None or has_heartbeat_since(log_state, local, worker.worker, at)

    return (
        worker.worker in local.disconnected
        or is_unresponsive(local, worker.worker, now)
        or (bool(worker.frozen) and not retracted("frozen"))
        or (bool(worker.unreachable) and not retracted("unreachable"))
    )


# ------------------------------------------------------------------------------------------------------ Quorum and size
# A ring starts when all expected workers have registered, or when the minimum number of nodes is
# present and `last_call` has expired. This applies at the start of a run, and again after all
# members were lost.


def nodes_of(members: Collection[Member] | Collection[Worker]) -> frozenset[str]:
    """Return the distinct nodes of the given members or workers."""
    return frozenset(m.node for m in members)


def has_quorum(log_state: LogState, members: Collection[Member] | Collection[Worker]) -> bool:
    """Return whether the workers span at least the job's minimum number of nodes."""
    return (
        log_state.spec is not None
        and len(members) > 0
        and len(nodes_of(members)) >= log_state.spec.min_nodes
    )


def has_starting_workers(log_state: LogState) -> bool:
    """Return whether workers are still starting up, on enough nodes to reach the job's minimum node count."""
    starting = log_state.living.keys() - {w.key for w in log_state.workers.values()}
    return (
        log_state.spec is not None
        and bool(starting)
        and len(set(log_state.living.values())) >= log_state.spec.min_nodes
    )


def _is_complete(log_state: LogState, workers: Collection[Worker]) -> bool:
    """Return whether all expected workers have registered."""
    spec = log_state.spec
    if spec is None or not workers:
        return False
    if (
        log_state.world is not None
        and log_state.world.status == "paused"
        and log_state.has_committed
    ):
        # All members were lost. Only the nodes that are still present will start new workers.
        present = [node for node in log_state.nodes.values() if not node.left]
        return (
            len(workers) >= sum(node.nproc for node in present) > 0
            or len(workers) >= log_state.max_active
        )
    refused = {worker for worker, _ in log_state.refusals} - {w.worker for w in workers}
    return len(workers) + len(refused) >= log_state.max_active + spec.spares


def may_start(
    log_state: LogState, local: LocalObservations, workers: Collection[Worker], now: float
) -> bool:
    """Return whether enough workers have registered for training to start now."""
    if not has_quorum(log_state, workers) or log_state.spec is None:
        return False
    since = local.ready_since
    return _is_complete(log_state, workers) or (
        since is not None and now - since >= log_state.spec.last_call
    )


def members_without(
    log_state: LogState, gone: Collection[str], *, joiners: Sequence[Worker]
) -> tuple[Member, ...]:
    """Return the workers of the next ring, in order, after removing `gone` and adding `joiners`."""
    stay = [m for m in log_state.members if m.worker not in gone]
    if not stay:
        return first_order(joiners, log_state.max_active, topology.build_topology(log_state))
    current = {w.worker for w in log_state.workers.values() if w.current}
    return next_order(
        log_state.members,
        gone,
        joiners,
        log_state.max_active,
        current,
        topology=topology.build_topology(log_state),
    )


def status_of(
    log_state: LogState, members: Collection[Member]
) -> tuple[Literal["running", "paused"], str]:
    """Return whether the job can run with these workers or must pause and, if it pauses, what it waits for."""
    spec = log_state.spec
    if (
        spec is None
        or has_quorum(log_state, members)
        or (log_state.completed() and members)
        or needs_final_checkpoint(log_state, members)
    ):
        return "running", ""
    return "paused", _describe_awaited(spec, members)


def needs_final_checkpoint(log_state: LogState, members: Collection[Member]) -> bool:
    """Return whether a leaving worker has training progress that no checkpoint contains yet.

    Training then continues until the checkpoint is written, even below the minimum number of nodes.
    This is safe because results do not depend on the number of nodes.
    """
    known = ((m, log_state.workers.get(m.worker)) for m in members)
    return any(
        w is not None and w.incarnation == m.incarnation and w.leaving and w.unsaved
        for m, w in known
    )


def _describe_awaited(spec: JobSubmitted, members: Collection[Member]) -> str:
    """Describe the nodes or workers that a paused job is waiting for."""
    have = sorted(nodes_of(members), key=natural_sort_key)
    if not have:
        return "a worker" if spec.min_nodes == 1 else f"{spec.min_nodes} nodes"
    missing = max(spec.min_nodes - len(have), 1)
    present = f"present: {', '.join(have)}"
    return f"{missing} more node{'s' if missing > 1 else ''} (minimum {spec.min_nodes}; {present})"


def target_worker_counts(log_state: LogState, *, lift_temporary: bool = False) -> dict[str, int]:
    """Return the number of workers that each node should run; empty without a scale request or a host list.

    After a scale request, workers are distributed evenly over the nodes, within the limits of the
    host list. Otherwise each node runs the number of workers that the host list specifies. The
    result depends only on the event log, so that two service instances never publish conflicting
    targets. ``lift_temporary`` ignores the temporary restrictions of the world size.
    """
    if log_state.spec is None or (log_state.scaled is None and not log_state.hosts):
        return {}
    if log_state.scaled is None:
        return {
            node: count for node, count in _host_capacities(log_state).items() if count is not None
        }
    capacities = _healthy_capacities(log_state)
    if not capacities:
        return {}
    # Only autoscaling respects a node's capacity. A user may oversubscribe it.
    if log_state.scaled_for and log_state.mode == "ring":
        for name, limit in capacities.items():
            own = log_state.nodes[name].capacity or limit
            capacities[name] = own if limit is None or own is None else min(limit, own)
    limits = sizes.in_effect(log_state.attempts.size_limits, log_state.clock)
    if lift_temporary:
        limits = sizes.without_temporary(limits)
    if log_state.scaled_for and log_state.mode == "restart":
        return _whole_nodes(log_state, log_state.scaled, capacities, limits)
    if log_state.mode == "restart":
        # The remaining nodes do not take over the ranks of a lost node, because they may have no
        # GPUs for them.
        for name, limit in capacities.items():
            if limit is None:
                capacities[name] = max(log_state.nodes[name].nproc, log_state.scaled_per_node)
    return _distribute_usable(
        log_state.scaled + log_state.spec.spares, capacities, log_state.spec, limits
    )


def largest_share(log_state: LogState, workers: int) -> int:
    """Return the most workers that one node runs if ``workers`` are distributed over the present nodes."""
    return max(
        distribute_workers(workers, _healthy_capacities(log_state)).values(), default=workers
    )


def _healthy_capacities(log_state: LogState) -> dict[str, int | None]:
    # A node whose agent has died counts as present until a timeout, but it cannot run its share.
    faulty = log_state.attempts.unhealthy | log_state.attempts.dead_agents
    return {
        node: limit for node, limit in _host_capacities(log_state).items() if node not in faulty
    }


def _whole_nodes(
    log_state: LogState, ranks: int, capacities: Mapping[str, int | None], limits: SizeLimits
) -> dict[str, int]:
    """Select whole nodes with at most ``ranks`` ranks, or with more if no smaller size is usable."""
    assert log_state.spec is not None
    attempts = log_state.attempts
    running = attempts.latest.nodes if attempts.latest is not None else set()
    nodes = sorted(capacities, key=lambda name: (name not in running, log_state.nodes[name].seq))
    counts = [capacities[name] or log_state.nodes[name].nproc for name in nodes]
    totals = [0, *itertools.accumulate(counts)]
    permitted = (number for number in log_state.spec.permitted_node_counts if number <= len(nodes))
    usable = [number for number in permitted if sizes.is_usable(limits, totals[number])]
    smallest = min(usable, default=len(nodes))
    selected = max((number for number in usable if totals[number] <= ranks), default=smallest)
    return dict.fromkeys(nodes, 0) | dict(zip(nodes[:selected], counts, strict=False))


def _distribute_usable(
    workers: int, capacities: Mapping[str, int | None], spec: JobSubmitted, limits: SizeLimits
) -> dict[str, int]:
    """Distribute the largest usable number of workers up to ``workers``, or else the smallest one above it."""
    if not (spec.node_counts or limits.reports or limits.failed):
        return distribute_workers(workers, capacities)
    permitted = spec.node_counts or range(spec.min_nodes, len(capacities) + 1)
    most_nodes = max((number for number in permitted if number <= len(capacities)), default=0)
    eligible = dict(itertools.islice(capacities.items(), most_nodes))
    largest = max(spec.max_nodes * spec.nproc_per_node, limits.fallback or 0)
    for size in (*range(workers, 0, -1), *range(workers + 1, largest + 1)):
        if sizes.is_usable(limits, size) and min(size, most_nodes) in permitted:
            counts = distribute_workers(size, eligible)
            if sum(counts.values()) == size:
                return dict.fromkeys(capacities, 0) | counts
    return distribute_workers(workers, capacities)


# -------------------------------------------------------------------------------------------------------- The host list
# Nodes that are not on the host list are drained, unless the list is ambiguous. An unresolved
# hostname could belong to any node whose own name was not removed from the list. A list that
# matches no current node is probably premature or meant for a different cluster.


def match_hosts(nodes: Mapping[str, Node], hosts: Sequence[ListedHost]) -> dict[str, Node]:
    """Return the nodes, each annotated with its entry in the host list."""
    listed = host_list.HostIndex(hosts)
    return {
        name: _on(node, listed.find(node.node, node.host, node.labels))
        for name, node in nodes.items()
    }


def _on(node: Node, host: ListedHost | None) -> Node:
    listed_as = host.host if host is not None else node.listed_as
    return dataclasses.replace(node, on=host, listed_as=listed_as)


def unlisted_nodes(log_state: LogState) -> tuple[Node, ...]:
    """Return the participating nodes that are not on the host list and must be drained."""
    if not log_state.hosts:
        return ()
    present = [n for n in log_state.nodes.values() if not n.left]
    off = [n for n in present if n.on is None and not n.draining]
    if not off or all(n.on is None for n in present):
        return ()
    if not host_list.unresolved(log_state.hosts, (n.on for n in present)):
        return tuple(off)
    names = {host.host for host in log_state.hosts}
    return tuple(n for n in off if n.listed_as and n.listed_as not in names)


def _host_capacities(log_state: LogState) -> dict[str, int | None]:
    """Return the worker limit that the host list gives each remaining node, or ``None`` for no limit.

    Nodes on the same host share its slots evenly.
    """
    present = [n for n in log_state.nodes.values() if not n.left and not n.draining]
    present.sort(key=lambda n: natural_sort_key(n.node))
    on: dict[str, list[str]] = {}
    slots: dict[str, int] = {}
    capacities: dict[str, int | None] = {}
    for node in present:
        host = node.on
        capacities[node.node] = None
        if host is not None and host.slots:
            on.setdefault(host.host, []).append(node.node)
            slots[host.host] = host.slots
    for name, nodes in on.items():
        base, extra = divmod(slots[name], len(nodes))
        capacities.update({node: base + (i < extra) for i, node in enumerate(nodes)})
    return capacities


def distribute_workers(workers: int, capacities: Mapping[str, int | None]) -> dict[str, int]:
    """Distribute workers evenly over nodes, up to each node's capacity.

    Earlier nodes get the remainder.
    """
    counts = dict.fromkeys(capacities, 0)
    left = workers
    while left > 0:
        open_ = [
            node for node, limit in capacities.items() if limit is None or counts[node] < limit
        ]
        if not open_:
            break
        # At this point, all nodes with free capacity have the same number of workers.
        base = left // len(open_)
        for node in open_ if base else open_[:left]:
            limit = capacities[node]
            more = max(base, 1) if limit is None else min(max(base, 1), limit - counts[node])
            counts[node] += more
            left -= more
    return counts
