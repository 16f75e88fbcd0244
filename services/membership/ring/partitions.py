"""Decides which workers of a ring continue after a network partition.

If all workers are alive and reach the broker but not each other, the failure detector never
intervenes and no step commits. After several attempts, the largest connected group therefore
continues and the other workers are evicted. They rejoin as soon as they can sync from a member. A
node that is evicted repeatedly is treated as flapping.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from reknit.events import Evidence, Member
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.link_history import LinkHistory
from reknit.services.membership.participants import Worker

from .order import both_directions, exploratory_order, order_without

# Consecutive failed attempts to connect the same members before any are evicted (about 10 s).
TRIES_BEFORE_EVICTION = 4
# Replaces `TRIES_BEFORE_EVICTION` once every pair of workers has been tested. A single
# attempt suffices if every failure occurred in both directions, which indicates a partition rather
# than packet loss.
TRIES_IF_NO_ORDER = 2
# Attempts after which workers are evicted even if untested orders remain.
MAX_TRIES = 8
# Replaces `TRIES_BEFORE_EVICTION` if all failed links involve workers that have not committed
# a step since their last eviction.
TRIES_IF_EVICTED_BEFORE = 1
# The maximum number of failed links that are reported for an evicted worker.
_MAX_EVIDENCE = 4


def surviving_partition(
    members: Sequence[Member],
    link_history: LinkHistory,
    tries: int,
    workers: Mapping[str, Worker],
    before: Collection[str] = (),
) -> tuple[Member, ...]:
    """Return the members that continue after `tries` failed attempts to connect, in ring order.

    All members are returned until an eviction is due. Then the best connected group survives (see
    `_partition_priority`), and loses further members until some ring order avoids all failed links.

    `before` holds the workers that were evicted in an earlier partition and have not committed a
    step since. They are evicted sooner.
    """
    all_members = tuple(members)
    if not link_history.failed_links or tries < TRIES_IF_EVICTED_BEFORE:
        return all_members
    if tries < _tries_before_eviction(members, link_history):
        return _exclude_previously_evicted(members, before, link_history, workers)

    groups = _components(members, link_history)
    may_retry = tries < MAX_TRIES or len(groups) == 1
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
    """Choose a member without the state, then with the most failed links, then the newest."""
    failed_links = link_history.among([member.worker for member in group]).failed_links

    def priority(member: Member) -> tuple[bool, int, int]:
        failures = sum(member.worker in link for link in failed_links)
        return not _has_state(member, workers), failures, _arrival(member, workers)

    return max(group, key=priority)


def _tries_before_eviction(members: Sequence[Member], link_history: LinkHistory) -> int:
    """Return how many attempts to connect must fail before unreachable workers are evicted."""
    if exploratory_order(members, link_history) is not None:
        return TRIES_BEFORE_EVICTION
    if order_without(members, link_history.failed_links) is not None:
        return TRIES_BEFORE_EVICTION
    is_symmetric = link_history.failed_links == both_directions(link_history.failed_links)
    return 1 if is_symmetric else TRIES_IF_NO_ORDER


def _exclude_previously_evicted(
    members: Sequence[Member],
    before: Collection[str],
    link_history: LinkHistory,
    workers: Mapping[str, Worker],
) -> tuple[Member, ...]:
    """Exclude the workers evicted in an earlier partition, if all failed links involve them."""
    rest = tuple(member for member in members if member.worker not in before)
    are_at_fault = all(
        source in before or target in before for source, target in link_history.failed_links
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
    return worker is not None and worker.current


def _arrival(member: Member, workers: Mapping[str, Worker]) -> int:
    worker = workers.get(member.worker)
    return 0 if worker is None else worker.seq
