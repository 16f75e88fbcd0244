"""Applies inputs to copies of a status, so that a test can try several continuations."""

from __future__ import annotations

import copy

from reknit.events import AnyHeartbeat, Event
from reknit.job.status.model import Status


def after_event(
    status: Status, event: Event, now: float, wall: float = 0.0, seq: int = 0
) -> Status:
    status = copy.deepcopy(status)
    status.apply(event, now, wall, seq)
    return status


def after_heartbeat(status: Status, heartbeat: AnyHeartbeat, now: float) -> Status:
    status = copy.deepcopy(status)
    status.apply_heartbeat(heartbeat, now)
    return status
