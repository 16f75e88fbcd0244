"""Validates the actions that a user requests on the dashboard, and converts them to events."""

from __future__ import annotations

import msgspec

from reknit.events import Event, JobStopAsked
from reknit.runtime.errors import MALFORMED, UsageError
from reknit.status import requests
from reknit.status.status import Status

FROM_PAGE = "asked on the page"
LONGEST = 7 * 86400.0  # seconds of a silence


class Asked(msgspec.Struct, frozen=True):
    """The body of a request."""

    job: str
    what: str  # `drain`, `scale`, `checkpoint`, `stop` or `silence`
    target: str = ""  # of a drain: a node or a worker; of a silence: what the alert is about
    workers: int = 0  # of a scale
    alert: str = ""  # of a silence: its name
    seconds: float = 0.0  # of a silence: how long


def event_of(asked: Asked, status: Status, now: float) -> tuple[Event, str]:
    """Return what is said to the log, and to whom asked; a UsageError if it makes no sense.

    `now`: seconds since the epoch by the broker's clock.
    """
    if status.finished is not None:
        raise UsageError(f"job {status.job!r} is over: {status.finished.outcome}")
    if status.spec is None or status.interrupted:
        raise UsageError(f"nobody runs job {status.job!r} now")
    match asked.what:
        case "drain":
            return requests.drain(status, asked.target, FROM_PAGE), f"{asked.target} is asked to leave"
        case "scale":
            return requests.scale(status, asked.workers), f"asked for {asked.workers} workers"
        case "checkpoint":
            return requests.checkpoint(status, FROM_PAGE), "a checkpoint is asked for"
        case "stop":
            return JobStopAsked(reason=FROM_PAGE), "the run is asked to stop, after a last checkpoint"
        case "silence":
            seconds = min(max(asked.seconds, 0.0), LONGEST)
            event = requests.silence(asked.alert, asked.target, seconds=seconds, now=now, reason=FROM_PAGE)
            return event, f"{asked.alert} is silenced"
    raise UsageError(f"there is no action {asked.what!r}")


def read(body: bytes) -> Asked:
    """Read a request's body; a UsageError if it is none."""
    try:
        return msgspec.json.decode(body, type=Asked)
    except MALFORMED as error:
        raise UsageError(f"not understood: {error}") from error
