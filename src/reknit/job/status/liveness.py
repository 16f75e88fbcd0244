"""Decides whether a job is still running, which its event log alone cannot show."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Literal

from reknit._utils.formatting import format_names

from .model import Status


@dataclasses.dataclass(frozen=True, slots=True)
class Liveness:
    """Whether any process of a job is running."""

    state: Literal["running", "absent", "unknown"]
    reason: str = ""  # The evidence for the states `absent` and `unknown`.


RUNNING = Liveness("running")
ABSENT = Liveness("absent", "no process of the job is running")


def liveness_without_heartbeats(
    status: Status, local: Mapping[str, bool], *, broker_reachable: bool
) -> Liveness:
    """Return the liveness of a job from which no heartbeat or reply was received.

    An unfinished job is `absent` only if each node has left according to the event log, or its
    launcher is known to have exited.

    Args:
        status: The job's status according to the event log.
        local: For each node that was launched from this state directory, whether its launcher is
            still running.
        broker_reachable: Whether the caller is connected to the broker that the job's nodes use.
    """
    if status.spec is None or status.finished is not None:
        return ABSENT
    remote = {node.node for node in status.nodes_up} - local.keys()
    unaccounted = sorted(remote | {name for name, running in local.items() if running})
    if not unaccounted:
        return ABSENT
    cause = "no node responds" if broker_reachable else "the broker is unreachable"
    return Liveness(
        "unknown", f"{cause}, and training may be continuing on {format_names(unaccounted, 4)}"
    )


def displayed_state(status: Status, liveness: Liveness) -> tuple[str, str] | None:
    """Return the state and the reason to display, or None if the event log is up to date."""
    if status.spec is None or status.finished is not None:
        return None
    if liveness.state == "unknown":
        return "unknown", liveness.reason
    if liveness.state == "absent":
        if status.interrupted:
            return None
        return ("interrupted", liveness.reason)
    if status.interrupted:
        return "unknown", "a node responds, although the event log has no active node"
    return None
