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
    if not limit:
        return free
    used = sum(resident_bytes(pid) for pid in pids)
    remaining = max(limit - used, 1)  # In a heartbeat, 0 would mean unknown.
    return min(free, remaining)


def worker_capacity(threads: int) -> int:
    """Return how many workers fit on the node: one per GPU, or else one per `threads` cores."""
    devices = Path("/dev").glob("nvidia*")
    gpus = [path for path in devices if path.name.removeprefix("nvidia").isdecimal()]
    if gpus:
        return len(gpus)
    return max(1, usable_cores() // max(1, threads))


def pressure(directory: Path = _PRESSURE) -> dict[str, float]:
    """Return Linux's pressure stall information for memory and I/O.

    Each value is the fraction of the last ten seconds in which all tasks were stalled.
    """
    fractions: dict[str, float] = {}
    for resource in ("memory", "io"):
        try:
            fields = (directory / resource).read_text().partition("full ")[2].split()
        except OSError:  # The kernel does not support pressure stall information.
            continue
        if fields and fields[0].startswith("avg10="):
            fractions[resource] = float(fields[0].removeprefix("avg10=")) / 100
    return fractions
