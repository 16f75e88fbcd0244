"""Repairs a ring with a broken link by reordering it, or by evicting a network partition."""

from __future__ import annotations

from collections.abc import Sequence

from reknit.events import Member
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.link_history import LinkHistory
from reknit.services.membership.participants import Worker
from reknit.services.membership.state import LogState
from reknit.services.membership.state_updates import break_counts_with

from . import descriptions
from .admission import can_run, next_members
from .order import exploratory_order, order_without, route_around
from .partitions import partition_evidence, surviving_partition
from .world_events import MemberChange


def rebuild_ring(log_state: LogState, admitted: Sequence[Worker]) -> MemberChange:
    """Return the change that repairs a ring in which a link broke, although no worker died.

    `log_state.breaks` must not be empty. The ring may be reordered in addition to an eviction, but
    the description then names only the eviction.
    """
    link_history = log_state.links.history.after(log_state.members, log_state.breaks)
    partitioned = _partitioned_members(log_state, link_history)
    members = next_members(log_state, frozenset(partitioned), joiners=admitted)
    members, rerouting = _reroute_ring(log_state, members, link_history)

    clauses = [descriptions.describe_rebuild(log_state)]
    if partitioned:
        clauses.append(descriptions.describe_partition(partitioned))
        evidence = partition_evidence(
            partitioned, {member.worker for member in members}, link_history
        )
        return MemberChange(members, clauses, evidence, partitioned)

    if rerouting is not None:
        clauses.append(rerouting)
    evidence = tuple(
        make_evidence("ring", report.peer, report.worker, report.error)
        for report in log_state.breaks
    )
    return MemberChange(members, clauses, evidence)


def _partitioned_members(log_state: LogState, link_history: LinkHistory) -> tuple[str, ...]:
    """Return the members to evict for a network partition, if the rest would have a quorum."""
    survivors = surviving_partition(
        log_state.members,
        link_history,
        log_state.links.rebuilds_without_progress,
        log_state.workers,
        log_state.links.partitioned,
    )
    if not can_run(log_state, survivors):
        return ()
    evicted = log_state.members_except({member.worker for member in survivors})
    return tuple(sorted(member.worker for member in evicted))


def _reroute_ring(
    log_state: LogState, members: tuple[Member, ...], link_history: LinkHistory
) -> tuple[tuple[Member, ...], str | None]:
    """Reorder the ring to avoid failed connections, and describe the change, if any.

    If links between the members have failed to connect, the new order avoids them, or else tries
    untested links. If all links have connected, or neither order exists, the new order avoids the
    links that have broken repeatedly after connecting.
    """
    # One break makes the other workers close their links too, so only the first report is counted.
    break_counts = break_counts_with(log_state, log_state.breaks[0])
    # The history may also contain links of workers that are no longer members.
    failed_between_members = link_history.among([member.worker for member in members]).failed_links
    if failed_between_members:
        order = order_without(members, link_history.failed_links, break_counts)
        if order == members:
            return members, None
        if order is not None:
            return order, descriptions.describe_failed_links(failed_between_members)
        if order := exploratory_order(members, link_history):
            return order, "no ring order avoids the failed links, so trying untested links"
    return route_around(members, break_counts)
