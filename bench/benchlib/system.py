"""The base class of the benchmarked systems.

It finds workers by their step logs, and nodes by their process tags.
"""

from __future__ import annotations

import signal
import time

from benchlib.step_metrics import latest_steps
from harness.processes import send_signal
from harness.sandbox import Sandbox
from harness.step_log import StepLog


class WorkerProcesses:
    """Finds and signals the worker processes of one benchmarked system."""

    imports: tuple[str, ...] = ()
    """Modules that the script imports in addition to torch."""
    warmup_seconds = 0.0
    """Seconds for which all workers train before the first fault is injected."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.directory = sandbox.directory
        self.steps = self.directory / "steps"
        self.steps.mkdir(parents=True)
        self.reader = StepLog(self.steps)
        self.script_args = [str(self.steps), *(f"--import={module}" for module in self.imports)]

    def workers(self) -> dict[str, set[int]]:
        """Return the PIDs of the running workers by worker name."""
        alive = set(self.sandbox.alive())
        return {
            d.worker: {pid} for pid, d in latest_steps(self.reader.read()).items() if pid in alive
        }

    def on_node(self, node: str) -> set[int]:
        """Return the PIDs of a node's running workers."""
        return set(self.sandbox.alive(node)) & {d.pid for d in self.reader.read()}

    def settle(self) -> None:
        """Let the workers train until the system is in its steady state."""
        time.sleep(self.warmup_seconds)

    def signal(self, worker: str, number: signal.Signals) -> float:
        """Send a signal to a worker's process, and return the wall-clock time just before that."""
        (pid,) = self.workers()[worker]
        return send_signal(number, pid)
