"""Samples the memory and the file descriptors of reknit's processes."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable

import psutil

from benchlib.soak.cluster import Cluster
from benchlib.soak.machine import Machine
from benchlib.soak.schedule import SERVICES

_INTERVAL = 4.0
_WARMUP = 15.0
"""The age in seconds below which a process is not measured, because it may still be importing
modules.
"""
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


class Resources:
    """Time series of the resident memory in MB and of the number of open file descriptors.

    Each process has a series, which shows its leaks. Each role also has one, which shows growth
    across restarts, such as that from replaying a longer event log.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.rss_mb: dict[str, list[float]] = defaultdict(list)
        self.descriptors: dict[str, list[float]] = defaultdict(list)

    async def sample(self) -> None:
        """Take measurements until the task is canceled."""
        while True:
            await asyncio.sleep(_INTERVAL)
            for machine in self._cluster.with_role("node", "reduction", *SERVICES):
                roles = self._roles(machine)
                for pid in self._started_pids(machine):
                    with contextlib.suppress(psutil.Error):
                        self._measure(psutil.Process(pid), machine, roles.get(pid))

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
        return {
            machine.process.pid: "launcher",
            **agents,
            **dict.fromkeys(self._cluster.workers(machine), "worker"),
        }

    def _measure(self, process: psutil.Process, machine: Machine, role: str | None) -> None:
        if time.time() - process.create_time() < _WARMUP or _title(process).startswith(_IMPORTING):
            return
        rss_mb, descriptors = process.memory_info().rss / 1e6, process.num_fds()
        names = [f"{role or 'child'} process {process.pid} on {machine.name}"]
        if role:
            names.append(role_series(role, map(_title, process.parents())))
        for name in names:
            self.rss_mb[name].append(rss_mb)
            self.descriptors[name].append(descriptors)
