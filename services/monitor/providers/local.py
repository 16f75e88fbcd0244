"""A node provider that starts each node as a separate `reknit run` process on the monitor's machine."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from reknit.config.home import Home
from reknit.config.resolve import NOT_FOR_NEW_NODES

from .provider import ProviderRequest

NAME = "local"
"""Prefix of the nodes that this provider starts (`local-1`, `local-2`, ...).

It never stops other nodes.
"""


class LocalProvider:
    """An autoscaling backend that starts additional nodes as processes on the local machine.

    Surplus nodes are drained through the job, because a restarted monitor has no handles for their
    processes.
    """

    def __init__(self) -> None:
        self._started: list[subprocess.Popen[bytes]] = []

    async def provide(self, wanted: ProviderRequest) -> tuple[str, ...]:
        """Start the missing nodes, and return the names of the surplus nodes to drain."""
        self._started = [process for process in self._started if process.poll() is None]
        ours = [node for node in wanted.current_nodes if _is_ours(node)]
        missing = wanted.nodes - len(wanted.current_nodes)
        free = (
            name
            for i in range(1, wanted.nodes + len(ours) + 1)
            if (name := f"{NAME}-{i}") not in ours
        )
        for _, name in zip(range(missing), free, strict=False):
            self._started.append(await asyncio.to_thread(start, wanted, name))
        ours.sort(key=lambda node: -int(node.removeprefix(f"{NAME}-")))
        return tuple(ours[: max(-missing, 0)])


def command(wanted: ProviderRequest, node: str) -> list[str]:
    """Return the command line that starts a node."""
    return [
        sys.executable,
        "-P",
        "-m",
        "reknit",
        "run",
        "--job",
        wanted.job,
        "--node",
        node,
        *wanted.arguments,
    ]


def start(wanted: ProviderRequest, node: str) -> subprocess.Popen[bytes]:
    """Start a node in a new process session, so that it keeps running if the monitor exits."""
    env = {name: value for name, value in os.environ.items() if name not in NOT_FOR_NEW_NODES}
    directory = Home.at(os.environ.get("REKNIT_HOME", "")).job(wanted.job).logs
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / f"node-{node}.log").open("ab") as out:
        return subprocess.Popen(
            command(wanted, node),
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
        )


def _is_ours(node: str) -> bool:
    name, _, number = node.rpartition("-")
    return name == NAME and number.isdecimal()
