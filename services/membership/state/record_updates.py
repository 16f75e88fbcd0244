"""A life of a worker, a worker id with its incarnation, in the record: found, changed, ended."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, TypeVar

from .view import Ending, LogState, Worker, WorkerIncarnation

K = TypeVar("K")
V = TypeVar("V")


def put(mapping: Mapping[K, V], key: K, value: V) -> dict[K, V]:
    """Return the mapping with one entry more or changed."""
    return {**mapping, key: value}


def end(record: LogState, life: WorkerIncarnation, ending: Ending) -> LogState:
    """Return the record with one life ended."""
    return dataclasses.replace(record, endings=put(record.endings, life, ending))


def alive(record: LogState, worker: str, incarnation: int) -> Worker | None:
    """Return the registered worker if this very life goes on."""
    known = record.workers.get(worker)
    if known is None or known.incarnation != incarnation or known.life in record.endings:
        return None
    return known


def change(record: LogState, worker: Worker, **changes: Any) -> LogState:
    """Return the record with one worker changed."""
    changed = dataclasses.replace(worker, **changes)
    return dataclasses.replace(record, workers=put(record.workers, worker.worker, changed))


def found(record: LogState, name: str) -> LogState:
    """A process of the node speaks: if its agent was held for gone, it was only cut off."""
    node = record.nodes.get(name)
    if node is None or not node.lost:
        return record
    return dataclasses.replace(record, nodes=put(record.nodes, name, dataclasses.replace(node, left=False, lost=False)))


def links_with_this_break(record: LogState) -> dict[tuple[str, str], int]:
    """How often each link broke while both ends lived, the present break included."""
    first = record.breaks[0]
    low, high = sorted((first.worker, first.peer))
    return {**record.links, (low, high): record.links.get((low, high), 0) + 1}
