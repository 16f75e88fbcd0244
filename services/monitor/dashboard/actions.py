"""Validates the actions that a user requests on the dashboard, and converts them to events."""

from __future__ import annotations

import msgspec

from reknit._utils.errors import MALFORMED, UsageError
from reknit.events import Event, JobStopRequested
from reknit.job.status import requests
from reknit.job.status.model import Status

FROM_DASHBOARD = "requested on the dashboard"


class ActionRequest(msgspec.Struct, frozen=True):
    """The JSON body of a request for a dashboard action."""

    job: str
    action: str  # `drain`, `scale`, `checkpoint` or `stop`.
    target: str = ""  # The node or worker to drain.
    workers: int = 0  # The number of workers to scale to.


def action_to_event(request: ActionRequest, status: Status) -> tuple[Event, str]:
    """Return the event that carries out an action, and a confirmation for the user.

    Raises:
        UsageError: If the job is not running, or the action is unknown or invalid.
    """
    if status.finished is not None:
        raise UsageError(f"job {status.job!r} has already finished: {status.finished.outcome}")
    if status.spec is None or status.interrupted:
        raise UsageError(f"job {status.job!r} is not running")

    event: Event
    match request.action:
        case "drain":
            event = requests.drain(status, request.target, FROM_DASHBOARD)
            return event, f"Draining {request.target}."
        case "scale":
            return requests.scale(status, request.workers), f"Scaling to {request.workers} workers."
        case "checkpoint":
            return requests.checkpoint(status, FROM_DASHBOARD), "Checkpoint requested."
        case "stop":
            event = JobStopRequested(reason=FROM_DASHBOARD)
            return event, "Stopping the run after a final checkpoint."
    raise UsageError(f"unknown dashboard action {request.action!r}")


def read(body: bytes) -> ActionRequest:
    """Parse the JSON body of an action request, and raise `UsageError` if it is malformed."""
    try:
        return msgspec.json.decode(body, type=ActionRequest)
    except MALFORMED as error:
        raise UsageError(f"invalid request: {error}") from error
