"""Finds the processes, ports and shared memory that remain after the cluster has shut down."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil

from harness.soak.cluster import Cluster
from harness.soak.commands import run

SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - The soak test mounts its own file system there.


def find(cluster: Cluster) -> list[str]:
    """Describe each leftover.

    Anonymous shared memory needs no check, because it disappears with its processes.
    """
    found = []
    # The processes with the tag `hosts` only keep the network namespaces alive.
    for pid in sorted(set(cluster.tracker.alive()).difference(cluster.tracker.alive("hosts"))):
        with contextlib.suppress(psutil.Error):
            found.append(f"process {pid}: {' '.join(psutil.Process(pid).cmdline()).strip()}")
    for machine in cluster.machines:
        sockets = run(
            *machine.host.prefix, "ss", "--no-header", "--listening", "--numeric", "--tcp", "--udp"
        )
        found += [
            f"port on {machine.name}: {' '.join(line.split())}" for line in sockets.splitlines()
        ]
    return found + [f"shared memory: {file}" for file in SHARED_MEMORY.iterdir()]
