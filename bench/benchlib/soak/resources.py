"""Samples the memory, descriptors and threads of reknit's processes, and their files."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import psutil

from benchlib.soak import checks, files
from benchlib.soak.cluster import Cluster
from benchlib.soak.leftovers import SHARED_MEMORY
from benchlib.soak.machine import Machine
from benchlib.soak.schedule import SERVICES
from harness.processes import service_process


class Quantity(NamedTuple):
    """Something that must level off.

    Attributes:
        limit: The growth that each series may have.
        unattended_limit: The same for an unattended job, whose few restarts cause less noise.
    """

    description: str
    limit: float
    unattended_limit: float


QUANTITIES = {
    # The S3 client leaves about 15 MB of garbage between two collections of the control plane.
    "rss_growth_mb": Quantity("resident memory in MB", 50, 25),
    "fd_growth": Quantity("number of file descriptors", 16, 4),
    "thread_growth": Quantity("number of threads", 16, 4),
    "file_growth": Quantity("number of files", 16, 4),
    "file_growth_kb": Quantity("size in kB", 512, 128),
    # Retention keeps a varying number of checkpoints, and a new node starts with an empty cache.
    "checkpoint_file_growth": Quantity("number of files", 64, 24),
    "checkpoint_growth_kb": Quantity("size in kB", 1536, 640),
}
"""The quantities by their keys in the report."""
MAX_HISTORY_KB = 32.0
"""The size that a machine's history may have for each fault and each checkpoint."""

_KEPT_CHECKPOINTS = 4  # Those of the default `--keep`, and one for a rollback.
_MIN_INTERVAL = 4.0
_MAX_SAMPLES = 240
_WARMUP = 15.0
"""The age in seconds below which a process is not measured, because it may still be importing
modules.
"""
_CONTROL_PLANE = {"broker": "nats-server"} | {name: service_process(name) for name in SERVICES}
_FORKSERVER = "reknit forkserver"
_IMPORTING = (f"{_FORKSERVER}: importing", "reknit standby")
"""The titles of processes that may import at any age.

A standby is measured after it has become a worker.
"""


def role_series(role: str, ancestor_titles: Iterable[str]) -> str:
    """Return the name of the series that a process shares with comparable processes of its role.

    A forked process has only the pages of inherited libraries resident that it uses itself. Each
    forkserver is a child of the previous one and has imported more. Their workers therefore differ
    in size, and a change in their proportions must not count as growth.
    """
    depth = sum(title.startswith(_FORKSERVER) for title in ancestor_titles)
    return f"all {role} processes of forkserver {depth}" if depth else f"all {role} processes"


def _title(process: psutil.Process) -> str:
    return " ".join(process.cmdline())


def evaluate(
    series: Mapping[str, Mapping[str, Sequence[float]]], history_kb: float, *, is_unattended: bool
) -> tuple[dict[str, Any], list[str]]:
    """Return the largest growth of each quantity, and a miss for each that has not leveled off.

    `history_kb` is the size of the largest history for each fault and checkpoint.
    """
    report: dict[str, Any] = dict.fromkeys(QUANTITIES)
    sources, misses = {}, []
    for key, quantity in QUANTITIES.items():
        largest = checks.largest_growth(series[key])
        if largest is None:
            misses.append(f"the run was too short to measure `{key}`")
            continue
        growth, name = largest
        values = series[key][name]
        samples = [round(value, 1) for value in values[:: len(values) // checks.MIN_SAMPLES]]
        sources[key] = {"series": name, "samples": samples}
        report[key] = round(growth, 1)
        if growth > (quantity.unattended_limit if is_unattended else quantity.limit):
            misses.append(f"the {quantity.description} of {name} grew by {growth:.0f}")
    if history_kb > MAX_HISTORY_KB:
        misses.append(f"the history has {history_kb:.0f} kB for each fault and checkpoint")
    report |= {"largest_growth_in": sources, "history_kb_per_incident": round(history_kb, 1)}
    return report, misses


class Resources:
    """Time series of each of the `QUANTITIES`.

    Each process has a series, which shows its leaks. Each role also has one, which shows growth
    across restarts, such as that from replaying a longer event log. So does each place of `files`.

    Attributes:
        series: The measurements, by the key of their quantity and the name of their series.
        history_kb: The largest size that the history has had on each machine.
    """

    def __init__(self, cluster: Cluster, seconds: float) -> None:
        self._cluster = cluster
        self._interval = max(_MIN_INTERVAL, seconds / _MAX_SAMPLES)
        self._started_at: dict[object, float] = {}
        self.series: dict[str, dict[str, list[float]]] = {
            key: defaultdict(list) for key in QUANTITIES
        }
        self.history_kb: dict[str, float] = defaultdict(float)

    async def sample(self) -> None:
        """Take measurements until the task is canceled."""
        while True:
            await asyncio.sleep(self._interval)
            for machine in self._cluster.with_role("node", "reduction", *SERVICES):
                roles = self._roles(machine)
                for pid in self._started_pids(machine):
                    with contextlib.suppress(psutil.Error):
                        self._measure(psutil.Process(pid), machine, roles.get(pid))
            for machine in self._cluster.with_role("node", "reduction", "broker", *SERVICES):
                self._measure_disk(machine)
            shared = [size for _, size in files.walk(SHARED_MEMORY)]
            self._add_files(str(SHARED_MEMORY), files.Usage(len(shared), sum(shared)))
            stored = await asyncio.to_thread(self._cluster.store.files)
            # Retention never deletes a checkpoint that a resume has skipped as corrupt.
            corrupted = self._cluster.store.corrupted
            checkpoints, history = files.checkpoint_usage(
                (path, size) for path, size in stored if corrupted.isdisjoint(path.parts)
            )
            self._add_checkpoints("the checkpoint directory", checkpoints)
            self._add_history(self._cluster.store_machine, history)

    def _started_pids(self, machine: Machine) -> list[int]:
        """Return a machine's processes, without those that may not have imported torch yet.

        In restart mode, a rank and the `TCPStore` process import torch only when all nodes are
        ready, at any age. The agent opens the descriptors of its forkservers, standbys and
        snapshots only after that. A ring worker loads the S3 client only after it has reached the
        broker, which faults can delay.
        """
        cluster = self._cluster
        if machine.role != "node":
            return machine.pids()
        if cluster.observer.records.pids[machine.name].intersection(cluster.workers(machine)):
            return machine.pids()
        if cluster.mode == "ring":
            return sorted(set(machine.pids()).difference(cluster.workers(machine)))
        starting = (
            {"worker"} if cluster.observer.records.pids[machine.name] else {"worker", "agent"}
        )
        return [pid for pid, role in self._roles(machine).items() if role not in starting]

    def _roles(self, machine: Machine) -> dict[int, str]:
        assert machine.process is not None
        if machine.role != "node":
            return {machine.process.pid: machine.role}
        agents = dict.fromkeys(self._cluster.agents(machine), "agent")
        control_plane = {
            pid: role
            for pid, command in self._cluster.sandbox.processes(machine.name).items()
            for role, program in _CONTROL_PLANE.items()
            if program in command
        }
        return {
            machine.process.pid: "hosting launcher" if self._is_host(machine) else "launcher",
            **control_plane,
            **agents,
            **dict.fromkeys(self._cluster.workers(machine), "worker"),
        }

    def _measure(self, process: psutil.Process, machine: Machine, role: str | None) -> None:
        if time.time() - process.create_time() < _WARMUP or _title(process).startswith(_IMPORTING):
            return
        # The first checkpoint of a process loads the S3 client and starts threads.
        if not self._has_lasted(process, checkpoints=1):
            return
        values = {
            "rss_growth_mb": process.memory_info().rss / 1e6,
            "fd_growth": process.num_fds(),
            "thread_growth": process.num_threads(),
        }
        depends_on_ranks = role in {"agent", "worker", None}
        location = self._location(machine) if depends_on_ranks else machine.name
        names = [f"{role or 'child'} process {process.pid} on {location}"]
        if role and location == machine.name:
            names.append(role_series(role, map(_title, process.parents())))
        for name in names:
            for key, value in values.items():
                self.series[key][name].append(value)

    def _location(self, machine: Machine) -> str:
        """Name a machine. A spare has its own series, because taking over is not a leak."""
        return f"the spare {machine.name}" if machine in self._cluster.spares() else machine.name

    def _is_host(self, machine: Machine) -> bool:
        """Return whether a node runs the control plane, whose files and threads are not a leak."""
        broker = self._cluster.broker
        return broker is not None and broker.node == machine.name

    def _has_lasted(self, subject: object, checkpoints: int) -> bool:
        """Return whether this many checkpoint intervals have passed since the first such call."""
        started_at = self._started_at.setdefault(subject, time.monotonic())
        return time.monotonic() - started_at >= checkpoints * self._cluster.checkpoint_seconds

    def _measure_disk(self, machine: Machine) -> None:
        usages = files.disk_usage(files.walk(machine.disk.path))
        self._add_history(machine, usages.pop(files.HISTORY))
        if machine.role == "node" and not self._cluster.observer.records.pids[machine.name]:
            return  # A node creates its files when it starts to train.
        location = self._location(machine) + (" as the host" if self._is_host(machine) else "")
        cache = usages.pop(files.CHECKPOINT_CACHE)
        self._add_checkpoints(f"the {files.CHECKPOINT_CACHE} on {location}", cache)
        usages["shared memory"] = files.anonymous_memory(machine.pids())
        for place, usage in usages.items():
            self._add_files(f"the {place} on {location}", usage)

    def _add_files(self, name: str, usage: files.Usage) -> None:
        self.series["file_growth"][name].append(usage.files)
        self.series["file_growth_kb"][name].append(usage.size / 1e3)

    def _add_checkpoints(self, name: str, usage: files.Usage) -> None:
        if not self._has_lasted(name, _KEPT_CHECKPOINTS):
            return
        self.series["checkpoint_file_growth"][name].append(usage.files)
        self.series["checkpoint_growth_kb"][name].append(usage.size / 1e3)

    def _add_history(self, machine: Machine, usage: files.Usage) -> None:
        self.history_kb[machine.name] = max(self.history_kb[machine.name], usage.size / 1e3)
