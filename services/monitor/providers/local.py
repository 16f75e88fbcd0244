"""Nodes on this very machine: each is a `reknit run` of its own, as if somebody had typed it in another terminal."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from reknit.config.home import Home
from reknit.config.resolve import NOT_FOR_NEW_NODES

from .provider import Wanted

NAME = "local"
"""Nodes that were started here are called local-1, local-2, … ; others are never ended."""


class Local:
    """Starts nodes; those that are too many the job drains, for a monitor that is started anew knows no processes."""

    def __init__(self) -> None:
        self._started: list[subprocess.Popen[bytes]] = []

    async def provide(self, wanted: Wanted) -> tuple[str, ...]:
        """See `Provider`."""
        self._started = [process for process in self._started if process.poll() is None]
        ours = [node for node in wanted.there if _is_ours(node)]
        missing = wanted.nodes - len(wanted.there)
        free = (name for i in range(1, wanted.nodes + len(ours) + 1) if (name := f"{NAME}-{i}") not in ours)
        for _, name in zip(range(missing), free, strict=False):
            self._started.append(await asyncio.to_thread(start, wanted, name))
        ours.sort(key=lambda node: -int(node.removeprefix(f"{NAME}-")))
        return tuple(ours[: max(-missing, 0)])


def command(wanted: Wanted, node: str) -> list[str]:
    """Return how the node is started."""
    return [sys.executable, "-P", "-m", "reknit", "run", "--job", wanted.job, "--node", node, *wanted.arguments]


def start(wanted: Wanted, node: str) -> subprocess.Popen[bytes]:
    """Start a node that outlives this monitor, and ends with the run."""
    env = {name: value for name, value in os.environ.items() if name not in NOT_FOR_NEW_NODES}
    folder = Home.at(os.environ.get("REKNIT_HOME", "")).job(wanted.job).logs
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / f"node-{node}.log").open("ab") as out:
        return subprocess.Popen(
            command(wanted, node), env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True
        )


def _is_ours(node: str) -> bool:
    name, _, number = node.rpartition("-")
    return name == NAME and number.isdecimal()
