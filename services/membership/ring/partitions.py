"""Decides which workers of a ring continue after a network partition.

If all workers are alive and reach the broker but not each other, the failure detector never
intervenes and no step commits. After several attempts, the connected group with the most copies of
the training state therefore continues, and the other workers are evicted. They rejoin as soon as
they can sync from a member. A node that is evicted repeatedly is treated as flapping.

For example, if only the link between A and B fails in the ring [A, B, C, D], the order [A, C, B, D]
avoids that link, and no worker is evicted. If D can connect to no other worker, every order fails,
so A, B and C continue without D.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from reknit.events import Evidence, Member
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.link_history import LinkHistory
from reknit.services.membership.participants import Worker

from .order import both_directions, exploratory_order, order_without

# Numbers of consecutive failed attempts to connect. `surviving_partition` lists the rules.
TRIES_IF_EVICTED_BEFORE = 1  # The lowest threshold, for a worker that is already suspect.
TRIES_IF_SYMMETRIC = 1  # Failures in both directions indicate a partition, and not packet loss.
TRIES_IF_NO_ORDER = 2  # A failure in only one direction may be transient, so it gets one retry.
TRIES_BEFORE_EVICTION = 4  # About 10 s.
MAX_TRIES = 8  # Ends the search for a ring order, unless working links connect all members.
# The maximum number of failed links that are reported for an evicted worker.
_MAX_EVIDENCE = 4


def surviving_partition(
    members: Sequence[Member],
    link_history: LinkHistory,
    tries: int,
    workers: Mapping[str, Worker],
    previously_evicted: Collection[str] = (),
) -> tuple[Member, ...]:
    """Return the members that continue after `tries` failed attempts to connect, in ring order.

    The first rule that applies decides:

    1. Without a failed link, or before `TRIES_IF_EVICTED_BEFORE` attempts, all members continue.
    2. Before `_min_tries` attempts, only previously evicted workers can be evicted.
    3. If some ring order avoids all failed links, all members continue. From `MAX_TRIES` attempts
       on, this also requires that working links connect all of them.
    4. The best connected group survives (see `_partition_priority`), and loses further members
       until some ring order avoids all failed links.

    `previously_evicted` holds the workers that were evicted in an earlier partition and have not
    committed a step since.
    """
    all_members = tuple(members)
    if not link_history.failed_links or tries < TRIES_IF_EVICTED_BEFORE:
        return all_members
    if tries < _min_tries(members, link_history):
        return _exclude_previously_evicted(members, previously_evicted, link_history, workers)

    groups = _components(members, link_history)
    are_all_connected = len(groups) == 1
    may_retry = tries < MAX_TRIES or are_all_connected
    if may_retry and order_without(members, link_history.failed_links) is not None:
        return all_members

    survivors = max(groups, key=lambda group: _partition_priority(group, workers))
    while len(survivors) > 1 and order_without(survivors, link_history.failed_links) is None:
        evicted = _choose_eviction(survivors, link_history, workers)
        survivors = tuple(member for member in survivors if member is not evicted)
    return survivors


def _choose_eviction(
    group: Sequence[Member], link_history: LinkHistory, workers: Mapping[str, Worker]
) -> Member:
    """Choose the member to evict from a group that cannot form a ring.

    Members without the training state are evicted first. Ties go to the member with the most failed
    links, and then to the member that registered last.
    """
    failed_links = link_history.among([member.worker for member in group]).failed_links

    def priority(member: Member) -> tuple[bool, int, int]:
        failures = sum(member.worker in link for link in failed_links)
        return not _has_state(member, workers), failures, _arrival(member, workers)

    return max(group, key=priority)


def _min_tries(members: Sequence[Member], link_history: LinkHistory) -> int:
    """Return the minimum number of failed attempts before a worker's first eviction."""
    has_untested_links = exploratory_order(members, link_history) is not None
    if has_untested_links or order_without(members, link_history.failed_links) is not None:
        return TRIES_BEFORE_EVICTION  # A different ring order may still work.
    is_symmetric = link_history.failed_links == both_directions(link_history.failed_links)
    return TRIES_IF_SYMMETRIC if is_symmetric else TRIES_IF_NO_ORDER


def _exclude_previously_evicted(
    members: Sequence[Member],
    previously_evicted: Collection[str],
    link_history: LinkHistory,
    workers: Mapping[str, Worker],
) -> tuple[Member, ...]:
    """Exclude the workers evicted in an earlier partition, if all failed links involve them."""
    rest = tuple(member for member in members if member.worker not in previously_evicted)
    are_at_fault = all(
        source in previously_evicted or target in previously_evicted
        for source, target in link_history.failed_links
    )
    if are_at_fault and any(_has_state(member, workers) for member in rest):
        return rest
    return tuple(members)


def partition_evidence(
    evicted: Iterable[str], survivors: Collection[str], link_history: LinkHistory
) -> tuple[Evidence, ...]:
    """Return the failed links that justify the eviction of each worker."""
    evidence: list[Evidence] = []
    for worker in evicted:
        evidence += _evidence_against(worker, survivors, link_history)
    return tuple(evidence)


def _evidence_against(
    worker: str, survivors: Collection[str], link_history: LinkHistory
) -> list[Evidence]:
    evidence = []
    for source, target in sorted(link_history.failed_links):
        if source == worker and target in survivors:
            evidence.append(make_evidence("ring", worker, source, f"cannot connect to {target}"))
        elif target == worker and source in survivors:
            evidence.append(make_evidence("ring", worker, source, f"unreachable from {source}"))
    if evidence:
        return evidence[:_MAX_EVIDENCE]
    detail = "no working ring order includes this worker"
    return [make_evidence("ring", worker, "membership", detail)]


def _components(members: Sequence[Member], link_history: LinkHistory) -> list[tuple[Member, ...]]:
    """Group the workers that working links connect, using union-find."""
    parents = {member.worker: member.worker for member in members}

    def root(name: str) -> str:
        while parents[name] != name:
            name = parents[name]
        return name

    for source, target in sorted(link_history.among(parents).working_links):
        parents[root(source)] = root(target)

    groups: dict[str, list[Member]] = {}
    for member in members:
        groups.setdefault(root(member.worker), []).append(member)
    return [tuple(group) for group in groups.values()]


def _partition_priority(
    part: Sequence[Member], workers: Mapping[str, Worker]
) -> tuple[int, int, int]:
    """Return a sort key that selects which side of a network partition continues training.

    The key compares the number of workers with the training state, then the size, and then the
    earliest join.
    """
    state_holders = sum(_has_state(member, workers) for member in part)
    earliest_arrival = min(_arrival(member, workers) for member in part)
    return state_holders, len(part), -earliest_arrival


def _has_state(member: Member, workers: Mapping[str, Worker]) -> bool:
    worker = workers.get(member.worker)
    return worker is not None and worker.has_state


def _arrival(member: Member, workers: Mapping[str, Worker]) -> int:
    worker = workers.get(member.worker)
    return 0 if worker is None else worker.seq
