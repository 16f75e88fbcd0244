"""Builds the `WorldChanged` events of restart mode. `reconfiguration` decides when one is due."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from reknit._utils.formatting import format_count
from reknit.events import Evidence, NodeReady, WorldChanged
from reknit.services.membership.state import MembershipState


def running_world(
    state: MembershipState, nodes: Sequence[NodeReady], snapshot_spares: tuple[tuple[str, str], ...]
) -> WorldChanged:
    """Return the event that starts the idle processes of `nodes`, which are in rank order."""
    attempts = state.log_state.attempts
    members = tuple(member for report in nodes for member in report.members)
    size = f"{format_count(len(members), 'rank')} on {format_count(len(nodes), 'node')}"
    world = msgspec.structs.replace(
        _next_world(state, "running", f"started {size}"),
        members=members,
        added=tuple(member.worker for member in members),
        spare_announcements=attempts.spare_announcements,
    )
    previous = attempts.latest
    if previous is None:
        return world

    cause = previous.failure.error if previous.failure is not None else previous.planned_stop_reason
    before = {member.worker for member in previous.members}
    return msgspec.structs.replace(
        world,
        reason=f"restarted {size}, because {cause}",
        added=tuple(member.worker for member in members if member.worker not in before),
        removed=tuple(member.worker for member in previous.suspects),
        planned=previous.failure is None,
        snapshot_spares=snapshot_spares,
    )


def paused_world(
    state: MembershipState,
    reason: str,
    *,
    planned: bool = False,
    evidence: Sequence[Evidence] = (),
    awaiting: str = "",
    retry_at: float | None = None,
    missing_nodes: bool = False,
) -> WorldChanged:
    """Return an event that stops all ranks, or that explains why they have not started."""
    return msgspec.structs.replace(
        _next_world(state, "paused", reason),
        planned=planned,
        evidence=tuple(evidence),
        awaiting=awaiting,
        retry_at=retry_at,
        missing_nodes=missing_nodes,
    )


def _next_world(
    state: MembershipState, status: Literal["running", "paused"], reason: str
) -> WorldChanged:
    """Return an event with the run's totals, so that a reader needs no earlier attempts."""
    log_state = state.log_state
    attempts = log_state.attempts
    return WorldChanged(
        generation=log_state.next_generation,
        run=log_state.run,
        mode="restart",
        status=status,
        members=(),
        reason=reason,
        decided_by=state.proposer,
        restarts=log_state.restarts,
        worked_seconds=attempts.worked_seconds,
        restarts_without_progress=attempts.restarts_without_progress,
        numerical_checks=attempts.rollbacks.checks,
        size_limits=attempts.size_limits,
    )
