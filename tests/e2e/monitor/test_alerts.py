"""Alerts of a real job whose workers are slowed down, blocked and killed. The tests share the job.

The cases are false or missing alarms that were reported for other trainers:
flagos-ai/FlagScale#1267, intelligent-machine-learning/dlrover#1749, horovod/horovod#867,
PrimeIntellect-ai/prime-rl#2142.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest

from harness.control_plane import LiveStatus
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT, until

STUCK_AFTER = 12
SAVE_EVERY = 8
FAILURE_ALERTS = {
    "worker-lost",
    "worker-stuck",
    "heartbeats-missed",
    "no-progress",
    "checkpoint-overdue",
}
SCRIPT = """
import ctypes, pathlib, sys, time, torch, reknit
from torch.utils.data import TensorDataset

directory = pathlib.Path(sys.argv[1])

def requested(what):
    '''Return True if a test has requested this fault for this worker.'''
    file = directory / f"{what}-{ring.id}"
    return file.exists()

class Saved:
    '''State that holds the GIL for several seconds while it is saved.'''
    def state_dict(self):
        if ring.id and requested("hold"):
            (directory / f"hold-{ring.id}").rename(directory / f"held-{ring.id}")
            ctypes.PyDLL(None).sleep(5)
            (directory / f"released-{ring.id}").touch()
        return {}
    def load_state_dict(self, state):
        pass

torch.manual_seed(0)
data = TensorDataset(torch.randn(120, 8), torch.randn(120, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
state = reknit.State(model=model, optimizer=optimizer, saved=Saved())
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=4, slots=6, epochs=100000, seed=0):
        for x, y in step:
            time.sleep(0.3 if requested("slow") else 0.03)
            if requested("block"):
                open(directory / "empty-pipe").read()
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
"""


class Run(LiveStatus):
    """A job with three workers, and its status according to the event log."""

    def __init__(self, sandbox: Sandbox) -> None:
        self.directory = sandbox.directory
        os.mkfifo(self.directory / "empty-pipe")
        script = sandbox.script("train.py", SCRIPT)
        flags = (
            "--nproc-per-node",
            "3",
            "--node",
            "n",
            "--checkpoint-every-seconds",
            str(SAVE_EVERY),
        )
        limit = ("--stuck-after", str(STUCK_AFTER))
        self.command = sandbox.start(
            "run", "--ring", "--job", "reports", *flags, *limit, str(script), str(sandbox.directory)
        )
        self.command.until("http://", TIMEOUT)
        super().__init__(sandbox.home, "reports")
        self.wait_for_steps()

    def raised(self, alert: str, since: int = 0) -> list[str]:
        """Return the subjects for which this alert was raised, skipping the first ``since`` alert
        events.
        """
        return [a.subject for a in self.alerts[since:] if (a.alert, a.state) == (alert, "raised")]

    def wait_for_steps(self) -> None:
        step = self.committed_steps()
        until(lambda: self.committed_steps() > step + 20, "steps", TIMEOUT)

    def wait_until_healthy(self) -> None:
        """Wait until all workers are members and no alert reports a failure."""
        until(
            lambda: len(self.pids()) == 3 and not self.active() & FAILURE_ALERTS,
            "a healthy job",
            TIMEOUT,
        )


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    sandbox = Sandbox(tmp_path_factory.mktemp("reports"))
    try:
        run = Run(sandbox)
        yield run
        run.close()
    finally:
        sandbox.clean()


def test_straggler_is_identified_although_step_times_are_equal(run: Run) -> None:
    slow = run.directory / "slow-n-1"
    slow.touch()
    try:
        until(lambda: "n-1" in run.raised("straggler"), "the alert", TIMEOUT)
    finally:
        slow.unlink()
    until(lambda: "straggler" not in run.active(), "the alert to clear", TIMEOUT)
    # The subject of the variant `imbalance` is the job.
    assert [subject for subject in run.raised("straggler") if subject != run.job] == ["n-1"]


def test_slow_save_that_blocks_heartbeats_is_not_a_failure(run: Run) -> None:
    before, world = len(run.alerts), run.membership()
    (run.directory / "hold-n-1").touch()
    until((run.directory / "held-n-1").exists, "a save", TIMEOUT)
    until((run.directory / "released-n-1").exists, "the end of the save", TIMEOUT)
    run.wait_for_steps()
    run.wait_until_healthy()
    assert run.membership() is world
    assert {alert.alert for alert in run.alerts[before:]}.isdisjoint(FAILURE_ALERTS)


def test_death_during_a_save_raises_one_alert(run: Run) -> None:
    before = len(run.alerts)
    (run.directory / "hold-n-2").touch()
    until((run.directory / "held-n-2").exists, "a save", TIMEOUT)
    os.kill(run.pids()["n-2"], signal.SIGKILL)
    until(lambda: run.raised("worker-lost", before), "the death", TIMEOUT)
    run.wait_until_healthy()
    # This takes longer than STUCK_AFTER, so a save that never ends would be reported.
    for _ in range(3):
        saved = run.saved_step()
        until(lambda saved=saved: run.saved_step() > saved, "the next checkpoint", TIMEOUT)
    assert run.raised("worker-lost", before) == ["n-2"]
    assert run.raised("no-progress", before) == run.raised("checkpoint-overdue", before) == []


def test_hung_worker_is_identified_and_replaced_despite_its_heartbeats(run: Run) -> None:
    before, pids = len(run.alerts), run.pids()
    block = run.directory / "block-n-0"
    block.touch()
    until(lambda: run.raised("no-progress", before), "the alert", TIMEOUT)
    block.unlink()
    (alert,) = (a for a in run.alerts[before:] if (a.alert, a.state) == ("no-progress", "raised"))
    assert alert.subject == "n-0"
    assert "compute" in alert.reason
    until(lambda: run.pids().get("n-0", pids["n-0"]) != pids["n-0"], "another process", TIMEOUT)
    run.wait_until_healthy()
    assert {name for name, pid in run.pids().items() if pids[name] != pid} == {"n-0"}
