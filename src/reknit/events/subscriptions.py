"""The events to which the processes on each node subscribe. See docs/design/restart-mode.md.

If every node received an event that every worker publishes, the traffic would grow with the product
of their numbers. Each function returns the `areas` argument of `Bus.follow`. Each entry is either
an *area*, such as "job", which selects a category of events, or one type, such as "job.finished".

A process never receives an excluded type. Before handling such a type in an agent, a launcher or a
worker, remove it from the exclusions here.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from . import AREAS, kind_of
from .checkpoint import CheckpointDeleted, CheckpointFailed
from .common import Event, Mode
from .node import NodePrepared, NodeReady, NodeResizing
from .ring import RingLinked
from .shards import StepsCommitted
from .subjects import ROOT, root_of
from .worker import (
    ProcessStateChanged,
    WorkerCaughtUp,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeaving,
    WorkerRegistered,
    WorkerStarted,
)

# The events about each worker in ring mode that agents do not need from other nodes.
_RING_REPORTS = (WorkerStarted, WorkerCaughtUp, WorkerDying, WorkerExited)
_RESTART_REPORTS = (
    WorkerStarted,
    WorkerLeaving,
    ProcessStateChanged,
    WorkerExited,
    NodeReady,
    NodeResizing,
    NodePrepared,
)
"""The events that each rank or node reports in restart mode.

Other nodes need only the resulting decisions.
"""


def for_agent(mode: Mode) -> list[str]:
    """Return the events that an agent needs."""
    reports = _RING_REPORTS if mode == "ring" else _RESTART_REPORTS
    areas = ("job", "node", "worker", "world", "reduction", "checkpoint")
    return _without(areas, {*reports, CheckpointFailed, CheckpointDeleted})


def for_launcher(mode: Mode) -> list[str]:
    """Return the events that a launcher needs if its broker runs elsewhere."""
    # Only the "results" area has a subject prefix other than `ROOT`.
    areas = (area for area in AREAS if area != "heartbeat" and root_of(area) == ROOT)
    if mode == "ring":
        return _without(areas, {RingLinked})  # Every worker publishes it for each new ring.
    return _without(areas, _RESTART_REPORTS)


def for_submission() -> list[str]:
    """Return the events that a launcher needs in order to request or join a run."""
    return [
        "job.submitted",
        "job.finished",
        "job.expired",
        "job.scaled",
        "node.joined",
        "node.left",
    ]


def for_ring_worker() -> list[str]:
    """Return the events that a worker needs in ring mode."""
    areas = ("world", "shards", "checkpoint", "job", "node", "worker", "evaluation")
    unhandled: set[type[Event]] = {
        WorkerStarted,
        WorkerRegistered,
        WorkerCaughtUp,
        ProcessStateChanged,
        WorkerFailed,
        StepsCommitted,
    }
    return _without(areas, unhandled)


def _without(areas: Iterable[str], excluded: Collection[type[Event]]) -> list[str]:
    """Replace each area that has an excluded event type with the names of its other types.

    Every event type must be a direct subclass of `Event` that this package imports.
    """
    selected = []
    for area in areas:
        kinds = [kind for kind in Event.__subclasses__() if kind_of(kind).startswith(f"{area}.")]
        wanted = [kind_of(kind) for kind in kinds if kind not in excluded]
        if len(wanted) == len(kinds):
            selected.append(area)
        else:
            selected.extend(wanted)
    return selected
