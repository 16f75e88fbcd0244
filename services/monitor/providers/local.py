"""A node provider that starts each node as a `reknit run` process on the monitor's machine."""

from __future__ import annotations

import asyncio
import itertools
import os
import subprocess
import sys

from reknit.config.home import Home
from reknit.config.resolve import NOT_FOR_NEW_NODES

from .provider import ProviderRequest

# Prefix of the nodes that this provider starts (`local-1`, `local-2`, ...). It never stops other
# nodes.
NAME = "local"


class LocalProvider:
    """An autoscaling backend that starts additional nodes as processes on the local machine.

    Surplus nodes are drained through the job, because a restarted monitor has no handles for their
    processes.
    """

    def __init__(self) -> None:
        self._started: list[subprocess.Popen[bytes]] = []

    async def provide(self, request: ProviderRequest) -> tuple[str, ...]:
        """Start the missing nodes, and return the names of the surplus nodes to drain."""
        self._started = [process for process in self._started if process.poll() is None]
        managed = [node for node in request.current_nodes if _is_managed(node)]
        missing = request.nodes - len(request.current_nodes)
        if missing < 0:
            managed.sort(key=lambda node: int(node.removeprefix(f"{NAME}-")), reverse=True)
            surplus = -missing
            return tuple(managed[:surplus])

        names = (f"{NAME}-{number}" for number in itertools.count(1))
        unused_names = (name for name in names if name not in managed)
        for name in itertools.islice(unused_names, missing):
            self._started.append(await asyncio.to_thread(start, request, name))
        return ()


def command(request: ProviderRequest, node: str) -> list[str]:
    """Return the command line that starts a node."""
    return [
        sys.executable,
        "-P",
        "-m",
        "reknit",
        "run",
        "--job",
        request.job,
        "--node",
        node,
        *request.arguments,
    ]


def start(request: ProviderRequest, node: str) -> subprocess.Popen[bytes]:
    """Start a node in a new process session, so that it keeps running if the monitor exits."""
    env = {name: value for name, value in os.environ.items() if name not in NOT_FOR_NEW_NODES}
    directory = Home.at(os.environ.get("REKNIT_HOME", "")).job(request.job).logs
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / f"node-{node}.log").open("ab") as log_file:
        return subprocess.Popen(
            command(request, node),
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            start_new_session=True,
        )


def _is_managed(node: str) -> bool:
    name, _, number = node.rpartition("-")
    return name == NAME and number.isdecimal()
