"""Runs torchft in the recovery benchmark: one lighthouse, and one process per replica."""

from __future__ import annotations

import signal
import socket
from pathlib import Path

from benchlib import peer_environments
from benchlib.fault_injection import FaultResult
from benchlib.job import SCRIPTS
from benchlib.step_metrics import recovery_time
from benchlib.system import WorkerProcesses
from harness.sandbox import Command, Sandbox

README = ("--min_replicas", "1", "--quorum_tick_ms", "100", "--join_timeout_ms", "10000")
"""The lighthouse settings from torchft's README.

By default, a replica is declared dead after 5 s without heartbeats.
"""
TUNED = (
    "--min_replicas",
    "1",
    "--quorum_tick_ms",
    "10",
    "--join_timeout_ms",
    "100",
    "--heartbeat_timeout_ms",
    "500",
)


class Torchft(WorkerProcesses):
    """torchft with the settings from its README.

    The benchmark itself restarts replicas that died.
    """

    within = 90.0
    """The survivors occasionally wait for the 60 s timeout of a collective with the dead
    replica.
    """
    faults_per_run = 0
    events = ("kill-worker", "freeze")
    lighthouse: tuple[str, ...] = README
    settings = (
        f"lighthouse {' '.join(README)}; manager.allreduce of one flat gradient, no DDP wrapper"
    )
    environment = peer_environments.TORCHFT
    python: Path

    def __init__(self, sandbox: Sandbox, event: str, workers: int) -> None:
        super().__init__(sandbox)
        self.event = event
        self.nodes = [f"replica{i}" for i in range(workers)]
        self.launchers: dict[str, Command] = {}
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self._port = free.getsockname()[1]

    def start(self) -> None:
        """Start the lighthouse and all replicas."""
        command = [
            str(self.python.parent / "torchft_lighthouse"),
            "--bind",
            f"127.0.0.1:{self._port}",
        ]
        self._run("lighthouse", [*command, *self.lighthouse])
        for name in self.nodes:
            self.restore(name)

    def victims(self) -> dict[str, set[int]]:
        """Return the PIDs of the running replicas by name."""
        return self.workers()

    def inject(self, victim: str) -> float:
        """Kill or freeze a replica, and return the wall-clock time just before that."""
        return self.signal(victim, signal.SIGSTOP if self.event == "freeze" else signal.SIGKILL)

    def restore(self, victim: str) -> None:
        """Start a replica, after killing its previous process if that is still frozen."""
        self.sandbox.kill(victim)
        self.launchers[victim] = self._run(victim, [str(self.python), *self.script_command(victim)])

    def script_command(self, replica: str) -> list[str]:
        """Return the training script of a replica and its arguments."""
        return [str(SCRIPTS / "steps_torchft.py"), str(self.steps), replica, str(len(self.nodes))]

    def _run(self, tag: str, command: list[str]) -> Command:
        env = {"TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{self._port}", "OMP_NUM_THREADS": "1"}
        return self.sandbox.spawn(command, tag=tag, variables=env)

    def recovered_at(self, _before: set[int], survivors: set[int], at: float) -> float | None:
        """Return the time by which all survivors had committed a step in a newer quorum."""
        return recovery_time(self.reader.read(), survivors, at)

    def stages(self, faults: list[FaultResult]) -> list[FaultResult]:
        """Return the measurements unchanged, because torchft reports no recovery stages."""
        return faults

    def stop(self) -> None:
        """Kill the lighthouse and all replicas."""
        self.sandbox.terminate(0.0)


class TunedTorchft(Torchft):
    """torchft with short lighthouse timeouts."""

    lighthouse = TUNED
    settings = (
        f"lighthouse {' '.join(TUNED)}; manager.allreduce of one flat gradient, no DDP wrapper"
    )
