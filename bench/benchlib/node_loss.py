"""The jobs of bench/failover.py, each of which loses one of its three nodes."""

from __future__ import annotations

import functools
import itertools
import secrets
import signal
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchlib import peer_environments
from benchlib.job import NAME, SCRIPTS
from benchlib.system_torchft import README
from harness.hosts import Hosts
from harness.job import TORCHRUN
from harness.sandbox import REKNIT, Command, Sandbox
from harness.step_log import Step, StepLog
from harness.waiting import until
from reknit.checkpoint.broker_records import DIRECTORY_GROUP, BrokerRecords

FAULTS = ("kill", "notice", "silent")
VICTIMS = ("host", "other")
_NODES = ("n0", "n1", "n2")
_STEP_SECONDS = 0.2  # As in workloads/disturbed.py.
_PORT = 29400
_START_TIMEOUT = 180.0
# The steps before a fault, and after its pause. A second pause would occur within the latter.
_WARMUP_STEPS = 15
_SETTLE_STEPS = 15

Argv = Sequence[str | Path]


class Job:
    """A job on three new hosts. A subclass defines the programs of a node."""

    def __init__(self, sandbox: Sandbox, hosts: Hosts) -> None:
        self._sandbox = sandbox
        self._directory = sandbox.directory
        self._hosts = hosts
        self._host_of = {node: hosts.add() for node in _NODES}
        self._endpoint = f"{self._host_of[_NODES[0]].address}:{_PORT}"
        self._programs: dict[str, list[Command]] = {}
        self._steps = self._directory / "steps"
        self._steps.mkdir()
        self._log = StepLog(self._steps)

    def measure(self, victim: str, fault: str, cap: float) -> dict[str, Any]:
        """Start the job, inject a fault, and describe what the other nodes have done."""
        self._start()
        node = next(node for node in _NODES if (node == self._host()) == (victim == "host"))
        lost = set(self._sandbox.alive(node))
        before = {step.pid for step in self._log.read()}
        injected_at = self._inject(node, fault)
        del self._programs[node]

        disturbed_at = injected_at
        while True:
            time.sleep(0.25)
            steps = [step for step in self._log.read() if step.pid not in lost]
            times = sorted(step.time for step in steps)
            gaps = [(b - a, b) for a, b in itertools.pairwise(times) if b > injected_at]
            pause, resumed_at = max(gaps, default=(0.0, injected_at))
            if self._sandbox.alive(node) or not self._has_replaced(node):
                disturbed_at = time.time()
            settled = sum(at > max(resumed_at, disturbed_at) for at in times)
            if settled >= _SETTLE_STEPS * len(self._programs):
                return {"outcome": "continued", "pause": round(pause, 2), **_costs(steps, before)}
            if not any(programs[-1].is_running for programs in self._programs.values()):
                return {"outcome": "failed"}
            if time.time() - times[-1] > cap or disturbed_at - injected_at > 2 * cap:
                return {"outcome": "stalled"}

    def _start(self) -> None:
        shared = {
            "GLOO_SOCKET_IFNAME": "eth0",
            "OMP_NUM_THREADS": "1",
            "REKNIT_SECRET": secrets.token_hex(32),
            # With the default of a shared store, half of torchrun's restarts over gloo hang.
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
            "TORCHFT_LIGHTHOUSE": f"http://{self._endpoint}",
        }
        for node, host in self._host_of.items():
            # The peers announce their host names, which thus need no name server.
            boot = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host.address)
            variables = shared | {"REKNIT_HOME": str(self._sandbox.home / node)}
            log = self._directory / f"{node}.log"
            self._programs[node] = [
                self._sandbox.spawn(
                    [*host.wrap, *boot, *command], tag=node, variables=variables, log=log
                )
                for command in self._commands(node)
            ]
        until(self._is_warm, f"the first steps of {self._directory}", _START_TIMEOUT, every=0.25)

    def _is_warm(self) -> bool:
        counts = Counter(step.pid for step in self._log.read())
        return all(
            any(counts[pid] >= _WARMUP_STEPS for pid in self._sandbox.alive(node))
            for node in _NODES
        )

    def _inject(self, node: str, fault: str) -> float:
        injected_at = time.time()
        if fault == "silent":
            self._hosts.unplug(self._host_of[node])
        if fault == "notice":
            for program in self._programs[node]:
                program.signal(signal.SIGTERM)
        else:
            self._sandbox.kill(node)
        return injected_at

    def _commands(self, node: str) -> Iterator[Argv]:
        """Yield the programs of a node, of which the last one trains."""
        raise NotImplementedError

    def _host(self) -> str:
        return _NODES[0]

    def _has_replaced(self, _node: str) -> bool:
        """Return False while a takeover from a node is pending."""
        return True


def _costs(steps: Sequence[Step], earlier_pids: set[int]) -> dict[str, int]:
    """Return the restarts and repetitions of the two surviving nodes."""
    new_pids = {step.pid for step in steps} - earlier_pids
    survivors = len(_NODES) - 1
    executions = Counter(step.step for step in steps)
    return {
        "restarts": len({step.generation for step in steps if step.pid in new_pids}),
        "repeated_steps": sum(count > survivors for count in executions.values()),
    }


class Ring(Job):
    """reknit in ring mode, with its default settings."""

    def _commands(self, node: str) -> Iterator[Argv]:
        flags = [f"--job={NAME}", "--nnodes=1:3", f"--checkpoint-dir={self._directory / 'runs'}"]
        flags += [f"--node={node}", f"--local-addr={self._host_of[node].address}"]
        yield [*REKNIT, "run", *flags, *self._arguments()]

    def _arguments(self) -> Argv:
        # Unlike these nodes, real ones share no memory.
        flags = ["--ring", "--no-shared-memory"]
        pace = ["--slots=6", f"--elsewhere={_STEP_SECONDS / 3}"]
        return [*flags, SCRIPTS / "steps_reknit.py", self._steps, *pace]

    def _host(self) -> str:
        record = BrokerRecords(str(self._directory / "runs"), NAME, DIRECTORY_GROUP).latest()
        assert record is not None
        return record.node

    def _has_replaced(self, node: str) -> bool:
        return self._host() != node


class RestartMode(Ring):
    """reknit in restart mode, with its default settings."""

    def _arguments(self) -> Argv:
        return [SCRIPTS / "disturbed.py", self._directory, "--ballast-bytes=1000"]


class Torchrun(Job):
    """torchrun, which waits for further nodes as briefly as reknit does."""

    def _commands(self, node: str) -> Iterator[Argv]:
        flags = ["--nnodes=1:3", "--max-restarts=3", f"--rdzv-id={NAME}", "--rdzv-backend=c10d"]
        flags += [f"--rdzv-endpoint={self._endpoint}"]
        flags += [f"--rdzv-conf=is_host={node == self._host()},last_call_timeout=3"]
        saving = ["--ballast-bytes=1000", f"--save-to={self._directory}", "--save-every=100"]
        yield [*TORCHRUN, *flags, SCRIPTS / "disturbed.py", self._directory, *saving]


_torchft_python = functools.cache(peer_environments.TORCHFT.python)


class Torchft(Job):
    """torchft with the settings from its README."""

    def _commands(self, node: str) -> Iterator[Argv]:
        python = _torchft_python()
        if node == self._host():
            yield [python.parent / "torchft_lighthouse", "--bind", self._endpoint, *README]
        options = [f"--address={self._host_of[node].address}", f"--pause={_STEP_SECONDS}"]
        yield [python, SCRIPTS / "steps_torchft.py", self._steps, node, str(len(_NODES)), *options]


SYSTEMS = {"reknit": Ring, "reknit-restart": RestartMode, "torchrun": Torchrun, "torchft": Torchft}
