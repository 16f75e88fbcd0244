"""Finds the processes, ports and shared memory that remain after the cluster has shut down."""

from __future__ import annotations

from pathlib import Path

from benchlib.soak.cluster import Cluster
from benchlib.soak.commands import run

SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - The soak test mounts its own file system there.


def find(cluster: Cluster) -> list[str]:
    """Describe each leftover.

    Anonymous shared memory needs no check, because it disappears with its processes.
    """
    processes = cluster.sandbox.processes()
    found = [f"process {pid}: {command.strip()}" for pid, command in processes.items()]
    for machine in cluster.machines:
        sockets = run(
            *machine.host.wrap, "ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp"
        )
        found += [
            f"port on {machine.name}: {' '.join(line.split())}" for line in sockets.splitlines()
        ]
    return found + [f"shared memory: {file}" for file in SHARED_MEMORY.iterdir()]
