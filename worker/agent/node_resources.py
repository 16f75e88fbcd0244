"""Measures the node's free memory and CPU load for the agent's heartbeats."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import TypedDict

from reknit.config.settings import usable_cores
from reknit.worker.process.memory import free_memory

from .procfs import resident_bytes

_PRESSURE = Path("/proc/pressure")


class ResourceMetrics(TypedDict):
    """The resource fields of a node heartbeat."""

    load: float
    memory_free: int
    pressure: dict[str, float]


def measure_resources(pids: Collection[int], limit: int) -> ResourceMetrics:
    """Measure the node's resources.

    `limit` is the total memory allowed for its workers in bytes, or 0 for no limit.
    """
    free = available_memory(pids, limit)
    return ResourceMetrics(load=os.getloadavg()[0], memory_free=free, pressure=pressure())


def available_memory(pids: Collection[int], limit: int) -> int:
    """Return the bytes that are still available to the workers.

    The arguments are those of `measure_resources`.
    """
    free = free_memory()
    # 0 would mean unknown.
    return min(free, max(limit - sum(map(resident_bytes, pids)), 1)) if limit else free


def worker_capacity(threads: int) -> int:
    """Return the node's worker capacity: one worker per GPU, or without GPUs one per `threads` cores."""
    gpus = sum(path.name[6:].isdecimal() for path in Path("/dev").glob("nvidia*"))
    return gpus or max(1, usable_cores() // max(1, threads))


def pressure(directory: Path = _PRESSURE) -> dict[str, float]:
    """Return the fraction of the last ten seconds in which all tasks were stalled on memory and on I/O (Linux PSI)."""
    found: dict[str, float] = {}
    for resource in ("memory", "io"):
        try:
            fields = (directory / resource).read_text().partition("full ")[2].split()
        except OSError:  # The kernel does not support pressure stall information.
            continue
        if fields and fields[0].startswith("avg10="):
            found[resource] = float(fields[0].removeprefix("avg10=")) / 100
    return found
