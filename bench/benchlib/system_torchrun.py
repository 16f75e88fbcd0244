"""Runs torchrun with DDP over gloo in the recovery benchmark."""

from __future__ import annotations

import signal
import socket
from collections.abc import Mapping, Sequence

from benchlib.fault_injection import FaultResult
from benchlib.job import SCRIPTS
from benchlib.step_metrics import restarted_at
from benchlib.system import WorkerProcesses
from harness.job import TORCHRUN
from harness.sandbox import Command, Sandbox

SETTINGS = (
    "defaults, but --max-restarts 1000000 and TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1; saved every "
    "20 steps"
)


class Torchrun(WorkerProcesses):
    """torchrun with its default settings, except for two.

    The number of restarts is unlimited. In addition, the rendezvous store is not shared with the
    workers. torch 2.13 shares it by default, which makes half of all restarts over gloo hang.
    """

    within = 180.0
    faults_per_run = 0
    events: tuple[str, ...] = ("kill-worker", "kill-node", "freeze")
    settings = SETTINGS
    warmup_seconds = 10.0
    script = "steps_torchrun.py"
    rendezvous = ""
    """Additional comma-separated settings for `--rdzv-conf`."""

    def __init__(
        self,
        sandbox: Sandbox,
        event: str,
        workers: int,
        *,
        args: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(sandbox)
        self.script_args += args
        self._env = env or {}
        self.event = event
        if event == "freeze":
            # The freeze is not detected, because the collective's timeout is 30 minutes.
            self.within = 60.0
        self.nodes = [f"n{i}" for i in range(workers if event == "kill-node" else 1)]
        self.launchers: dict[str, Command] = {}
        self._each = workers // len(self.nodes)
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            self._port = free.getsockname()[1]

    def start(self) -> None:
        """Start all workers."""
        for node in self.nodes:
            self._start_node(node)

    def victims(self) -> dict[str, set[int]]:
        """Return the workers or nodes to target.

        The first node is excluded, because the job needs its store.
        """
        if self.event != "kill-node":
            return self.workers()
        return {node: self.on_node(node) for node in self.nodes[1:]}

    def inject(self, victim: str) -> float:
        """Inject the fault, and return the wall-clock time just before that."""
        if self.event == "kill-node":
            return self.sandbox.kill(victim)
        return self.signal(victim, signal.SIGSTOP if self.event == "freeze" else signal.SIGKILL)

    def restore(self, victim: str) -> None:
        """Restart a node that was killed."""
        if self.event == "kill-node":
            self._start_node(victim)

    def launcher_command(self) -> list[str]:
        """Return the launcher's command, without the options that describe the job."""
        return TORCHRUN

    def _start_node(self, node: str) -> None:
        command = [*self.launcher_command(), "--nproc-per-node", str(self._each)]
        command += ["--max-restarts", "1000000"]
        if len(self.nodes) > 1:
            command += [
                "--nnodes",
                f"1:{len(self.nodes)}",
                "--rdzv-backend",
                "c10d",
                "--rdzv-id",
                "bench",
            ]
            command += ["--rdzv-endpoint", f"127.0.0.1:{self._port}"]
            # All nodes share one address, so the fastest one would otherwise host the store.
            is_host = f"is_host={node == self.nodes[0]}"
            command += [
                "--rdzv-conf",
                f"{is_host},{self.rendezvous}" if self.rendezvous else is_host,
            ]
        else:
            command += ["--standalone"]
        env = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "OMP_NUM_THREADS": "1", **self._env}
        command += [str(SCRIPTS / self.script), *self.script_args]
        self.launchers[node] = self.sandbox.spawn(command, tag=node, variables=env)

    def recovered_at(self, before: set[int], _survivors: set[int], at: float) -> float | None:
        """Return the time at which a restarted process first completed a step."""
        return restarted_at(self.reader.read(), before, at)

    def stages(self, faults: list[FaultResult]) -> list[FaultResult]:
        """Return the measurements unchanged, because torchrun does not report recovery stages."""
        return faults

    def stop(self) -> None:
        """Stop torchrun and its workers."""
        self.sandbox.terminate()
