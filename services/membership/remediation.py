"""Carries out the remedies that the monitor's alerts propose, if the run can continue safely.

The monitor says in an alert what would help. Where the job was begun with `--foresee act`, or to be scaled with
`--autoscale act,…`, that is done as soon as it can be: one thing at a time, in a ring that is whole, and never so that
fewer nodes than the minimum are left. An alert that is over is forgotten. All of it is read from the log; should two
services decide at once, the broker stores one decision.
"""

from __future__ import annotations

import dataclasses

from reknit.config.scaling_goal import parse
from reknit.events import Alert, DrainAsked, JobScaled

from .admission import nodes_of
from .state import LogState, put

REST = 5.0  # seconds between one thing that was done and the next
PATIENCE = 300.0  # seconds that a worker's successor may take to come; then the next thing may be done


def note(record: LogState, alert: Alert) -> LogState:
    """Take in that something is foreseen, or over."""
    known = {incident: a for incident, a in record.foreseen.items() if incident != alert.incident}
    if alert.state == "raised" and alert.remedy:
        known[alert.incident] = alert
    return record if known == record.foreseen else dataclasses.replace(record, foreseen=known)


def done(record: LogState, event: DrainAsked | JobScaled) -> LogState:
    """Take in that something was done about it."""
    if not event.alert:
        return record
    known = {incident: a for incident, a in record.foreseen.items() if incident != event.alert}
    return dataclasses.replace(record, foreseen=known, helped_at=record.clock)


def replaced(record: LogState, worker: str) -> LogState:
    """Take in that another one shall take a worker's place."""
    known = record.workers.get(worker)
    if known is None or known.life in record.endings:
        return record
    return dataclasses.replace(record, replacing=put(record.replacing, worker, known.incarnation))


def due(record: LogState, now: float) -> DrainAsked | JobScaled | None:
    """Return what is to be done now about what is foreseen; `now` by the broker's clock."""
    if record.spec is None or record.mode != "ring" or not record.foreseen:
        return None
    under_way = any(life not in record.endings for life in record.replacing.items())
    if not _is_calm(record) or now - record.helped_at < (PATIENCE if under_way else REST):
        return None
    found = (_done_by(record, alert) for alert in record.foreseen.values())
    return next((event for event in found if event is not None), None)


def _done_by(record: LogState, alert: Alert) -> DrainAsked | JobScaled | None:
    """Return what the alert's remedy comes to, None if it cannot be done now, or shall not."""
    assert record.spec is not None
    target, reason, incident = alert.target, alert.reason, alert.incident
    acts, goal = record.spec.foresee == "act", parse(record.spec.autoscale)
    if alert.remedy == "scale" and goal is not None and goal.act and _may_have(record, target):
        return JobScaled(workers=int(target), reason=reason, alert=incident)
    if alert.remedy == "replace" and acts and _is_member(record, target) and not _on_their_way(record, ""):
        return DrainAsked(target=target, reason=reason, replace=True, alert=incident)
    if alert.remedy == "drain" and acts and _can_go(record, target):
        return DrainAsked(target=target, reason=reason, alert=incident)
    return None


def _may_have(record: LogState, workers: str) -> bool:
    """True if the job can have so many workers, and none is on its way."""
    slots, least = record.terms.slots if record.terms else 0, record.spec.min_nodes if record.spec else 1
    return workers.isdecimal() and least <= int(workers) <= slots and not _on_their_way(record, "")


def _is_calm(record: LogState) -> bool:
    """True if a ring is at work and all its members stay."""
    world = record.world
    if world is None or world.status != "running" or record.stop is not None or record.completed() or record.breaks:
        return False
    return not any(record.ending(m) is not None or record.is_leaving(m) for m in record.members)


def _is_member(record: LogState, worker: str) -> bool:
    return any(m.worker == worker for m in record.members)


def _can_go(record: LogState, node: str) -> bool:
    """True if the node is there, and enough others are without it and without anybody who is yet to come."""
    known = record.nodes.get(node)
    if known is None or known.left or known.draining or record.spec is None or _on_their_way(record, node):
        return False
    return len(nodes_of(record.members) - {node}) >= record.spec.min_nodes


def _on_their_way(record: LogState, but: str) -> bool:
    """True if workers of other nodes than this one are not in the world yet."""
    return any(node != but and life not in record.lives for life, node in record.living.items())
