"""The base class of the benchmarked systems.

It finds workers by their step logs, and nodes by their process tags.
"""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from harness.offspring import ProcessTracker
from harness.steplog import Reader, latest_steps


class Processes:
    """Finds and signals the worker processes of one benchmarked system."""

    imports: tuple[str, ...] = ()
    """Modules that the script imports in addition to torch."""
    warmup_seconds = 0.0
    """Seconds for which all workers train before the first fault is injected."""

    def __init__(self, offspring: ProcessTracker, directory: Path) -> None:
        self.offspring = offspring
        self.directory = directory
        self.steps = directory / "steps"
        self.steps.mkdir(parents=True)
        self.reader = Reader(self.steps)
        self.script_args = [str(self.steps), *(f"--import={module}" for module in self.imports)]

    def workers(self) -> dict[str, set[int]]:
        """Return the PIDs of the running workers by worker name."""
        alive = set(self.offspring.alive())
        return {
            d.worker: {pid} for pid, d in latest_steps(self.reader.look()).items() if pid in alive
        }

    def on_node(self, node: str) -> set[int]:
        """Return the PIDs of a node's running workers."""
        return set(self.offspring.alive(node)) & {d.pid for d in self.reader.look()}

    def settle(self) -> None:
        """Let the workers train until the system is in its steady state."""
        time.sleep(self.warmup_seconds)

    def signal(self, worker: str, number: signal.Signals) -> float:
        """Send a signal to a worker's process, and return the wall-clock time just before that."""
        (pid,) = self.workers()[worker]
        at = time.time()
        os.kill(pid, number)
        return at
