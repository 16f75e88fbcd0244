"""Jobs whose reduction servers are added, frozen, killed and drained."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

from harness.events import job_events
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.ring_jobs import JOB, finish, run_alone, start_ring

STEPS = 120

# A step starts only if its index is less than the size of the file `gate`.
SCRIPT = f"""
import hashlib, os, pathlib, time
import torch
from torch import nn
import reknit

STEPS = {STEPS}

def wait_at_gate(step):
    pathlib.Path(f"reached-{{step}}").touch()
    while step >= os.path.getsize("gate"):
        time.sleep(0.02)

torch.manual_seed(0)
hidden = [nn.Linear(8, 512), nn.Tanh(), nn.Linear(512, 511), nn.Tanh()]
module = nn.Sequential(*hidden, nn.Linear(511, 1))
optimizer = torch.optim.SGD(module.parameters(), lr=0.01)
data = torch.utils.data.TensorDataset(torch.randn(100, 8), torch.randn(100, 1))
with reknit.join(reknit.State(model=module, optimizer=optimizer)) as ring:
    for step in ring.steps(data, micro_batch=4, slots=6, steps=STEPS, seed=0):
        wait_at_gate(step.index)
        for x, y in step:
            step.backward(nn.functional.mse_loss(module(x), y))
        optimizer.step()
    weights = b"".join(p.detach().numpy().tobytes() for p in module.parameters())
    print("RESULT", hashlib.sha256(weights).hexdigest())
"""


class FaultSequence:
    """Advances a job whose node `n` has started two servers, step by step."""

    def __init__(self, sandbox: Sandbox, node: Command) -> None:
        self._sandbox, self._node, self._step = sandbox, node, 0
        self._wait_at_gate()
        self.events = job_events(sandbox, JOB, follow=True)

    def _wait_at_gate(self) -> None:
        reached = self._sandbox.directory / f"reached-{self._step}"
        until(
            lambda: reached.exists() or self._node.process.poll() is not None,
            f"step {self._step}",
            TIMEOUT,
        )
        assert self._node.process.poll() is None, self._node.shown

    def train_until(self, condition: Callable[[], object]) -> None:
        """Train at least one step.

        The pauses grow, so that a slow machine does not run out of steps.
        """
        for count in range(STEPS - 1 - self._step):
            self._step += 1
            open_gate(self._sandbox, self._step)
            self._wait_at_gate()
            time.sleep(0.05 * count)
            if condition():
                return
        raise AssertionError(self._node.shown)

    def train_with(self, *servers: str) -> None:
        def are_selected() -> bool:
            selected = self.events.of("reduction.selected")
            return bool(selected) and set(selected[-1]["servers"]) == set(servers)

        self.train_until(are_selected)

    def signal(self, server: str, number: signal.Signals) -> None:
        os.kill(self.events.of("reduction.joined", server=server)[-1]["pid"], number)

    def status(self) -> dict:
        return self._sandbox.json("status", "--job", JOB)

    def inject_faults(self) -> None:
        self.events.wait_for("reduction.joined", 2)
        self.train_with("n-rs0", "n-rs1")
        added = self._sandbox.start("service", "reduction", "--job", JOB, "--name", "added")
        self.events.wait_for("reduction.joined", server="added")
        self.train_with("n-rs0", "n-rs1", "added")
        self.train_until(
            lambda: (
                sum(server["chunks"] > 0 for server in self.status()["reduction"]["servers"]) == 3
            )
        )

        self.signal("n-rs0", signal.SIGSTOP)
        self.train_with("n-rs1", "added")
        self.signal("n-rs0", signal.SIGCONT)
        self.signal("n-rs1", signal.SIGKILL)
        self.events.wait_for("reduction.joined", 2, server="n-rs1")  # The launcher restarts it.
        self.train_with("n-rs0", "n-rs1", "added")
        assert not self.events.of("ring.broken")
        assert not self.events.of("worker.exited")

        os.kill(self.status()["workers"][-1]["pid"], signal.SIGKILL)
        added.signal(signal.SIGKILL)
        self.train_with("n-rs0", "n-rs1")

        for server in ("n-rs0", "n-rs1"):
            self.signal(server, signal.SIGTERM)
        self.train_with()
        open_gate(self._sandbox, STEPS)


def open_gate(sandbox: Sandbox, steps: int) -> None:
    with (sandbox.directory / "gate").open("ab") as gate:
        gate.truncate(steps)


def test_ring_mode_matches_a_run_without_servers_and_failures(sandbox: Sandbox) -> None:
    """The job also uses TLS and the broker's permissions."""
    script = sandbox.script("train.py", SCRIPT)
    sandbox.call("secure", "init")
    open_gate(sandbox, 0)
    first = start_ring(
        sandbox, 2, "--nnodes=1:2", "--last-call=120", "--reduction-servers=2", script
    )
    first.until(f"job {JOB}", TIMEOUT)
    second = start_ring(sandbox, 2, "--nnodes=1:2", script, node="m")
    FaultSequence(sandbox, first).inject_faults()
    actual = finish(first) | finish(second)
    assert actual == run_alone(sandbox, script)
    assert len(actual) == 1
    sandbox.assert_no_processes()
