"""Misleading alarms that people met with other trainers, on a real run whose workers a test slows, holds and kills.

From public reports: flagos-ai/FlagScale#1267, intelligent-machine-learning/dlrover#1749, horovod/horovod#867,
PrimeIntellect-ai/prime-rl#2142. docs/monitor.md has the table of all of them.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator

import pytest

from reknit.bus.bus import Received
from reknit.bus.bus_thread import BusThread
from reknit.config.home import Home
from reknit.events import Alert
from reknit.status.reducer import see
from reknit.status.status import Status
from support.agents import until
from support.launchers import Place

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

STUCK_AFTER = 8
SAVE_EVERY = 8
PATIENCE = 60.0
SCRIPT = """
import ctypes, pathlib, sys, time, torch, reknit
from torch.utils.data import TensorDataset

folder = pathlib.Path(sys.argv[1])

def asked(what):
    '''True if a test asks this worker for it.'''
    file = folder / f"{what}-{ring.id}"
    return file.exists()

class Saved:
    '''What takes long to save, and lets no other thread of its process run meanwhile.'''
    def state_dict(self):
        if ring.id and asked("hold"):
            (folder / f"hold-{ring.id}").rename(folder / f"held-{ring.id}")
            ctypes.PyDLL(None).sleep(7)
            (folder / f"released-{ring.id}").touch()
        return {}
    def load_state_dict(self, state):
        pass

torch.manual_seed(0)
data = TensorDataset(torch.randn(120, 8), torch.randn(120, 1))
model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer, saved=Saved())
    for step in ring.steps(data, micro_batch=4, slots=6, epochs=100000, seed=0):
        for x, y in step:
            time.sleep(0.05 if asked("slow") else 0.005)
            if asked("block"):
                open(folder / "nobody-writes").read()
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
"""


class Run:
    """A job of three workers, and what its log says."""

    def __init__(self, place: Place) -> None:
        self.folder = place.folder
        os.mkfifo(self.folder / "nobody-writes")
        script = place.script("train.py", SCRIPT)
        flags = ("--nproc-per-node", "3", "--node", "n", "--checkpoint-every-seconds", str(SAVE_EVERY))
        limit = ("--stuck-after", str(STUCK_AFTER))
        self.command = place.start("run", "--job", "reports", *flags, *limit, str(script), str(place.folder))
        self.command.until("page: http://")
        endpoint = Home.at(str(place.home)).job("reports").endpoint()
        assert endpoint is not None
        self.status = Status("reports")
        self.alerts: list[Alert] = []
        self.bus = BusThread(endpoint, "test")
        self.bus.start()
        self.bus.follow(self._hear, job="reports")
        self.goes_on()

    def _hear(self, received: Received) -> None:
        self.status = see(self.status, received.event, time.monotonic(), received.time, received.seq)
        if isinstance(received.event, Alert):
            self.alerts.append(received.event)

    def raised(self, alert: str, since: int = 0) -> list[str]:
        """Whom an alert was raised about, among all alerts from that one on."""
        return [a.subject for a in self.alerts[since:] if (a.alert, a.state) == (alert, "raised")]

    def pids(self) -> dict[str, int]:
        return {worker.worker: worker.pid for worker in self.status.members}

    def goes_on(self) -> None:
        """Wait for more steps."""
        step = self.status.committed
        until(lambda: self.status.committed > step + 20, "steps", PATIENCE)

    def calm(self) -> None:
        """Wait until all take part and nothing is raised any more."""
        until(lambda: not self.status.alerts and len(self.pids()) == 3, "calm", PATIENCE)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Run]:
    place = Place(tmp_path_factory.mktemp("reports"))
    try:
        run = Run(place)
        yield run
        run.bus.close(0.0)
    finally:
        place.clean()


def test_who_is_slow_is_named_though_all_steps_take_as_long(run: Run) -> None:
    slow = run.folder / "slow-n-1"
    slow.touch()
    until(lambda: run.raised("straggler"), "the straggler", PATIENCE)
    slow.unlink()
    run.calm()
    assert run.raised("straggler") == ["n-1"]


def test_a_save_that_stops_heartbeats_is_no_death_and_no_warning(run: Run) -> None:
    before, world = len(run.alerts), run.status.world
    (run.folder / "hold-n-1").touch()
    until((run.folder / "held-n-1").exists, "a save", PATIENCE)
    until((run.folder / "released-n-1").exists, "the end of the save", PATIENCE)
    run.goes_on()
    run.calm()
    assert run.status.world is world
    assert {alert.severity for alert in run.alerts[before:]} <= {"info"}


def test_a_worker_that_dies_while_it_saves_is_one_incident_and_then_all_is_quiet(run: Run) -> None:
    before = len(run.alerts)
    (run.folder / "hold-n-2").touch()
    until((run.folder / "held-n-2").exists, "a save", PATIENCE)
    os.kill(run.pids()["n-2"], signal.SIGKILL)
    until(lambda: run.raised("worker-lost", before), "the death", PATIENCE)
    run.calm()
    told = len(run.alerts)
    time.sleep(2 * STUCK_AFTER)  # what nobody ended would be taken for a standstill by now
    assert run.alerts[told:] == []
    assert run.raised("worker-lost", before) == ["n-2"]
    assert run.raised("no-progress", before) == run.raised("checkpoint-overdue", before) == []


def test_a_worker_that_hangs_while_its_heart_beats_is_named_and_replaced(run: Run) -> None:
    before, pids = len(run.alerts), run.pids()
    block = run.folder / "block-n-0"
    block.touch()
    until(lambda: run.raised("no-progress", before), "the alert", PATIENCE)
    block.unlink()
    (alert,) = (a for a in run.alerts[before:] if (a.alert, a.state) == ("no-progress", "raised"))
    assert alert.subject == "n-0"
    assert re.match(r"n-0 is in step \d+, phase compute, for \d+ s; .* wait for it", alert.reason)
    until(lambda: run.pids().get("n-0", pids["n-0"]) != pids["n-0"], "another process", PATIENCE)
    run.calm()
    assert {name for name, pid in run.pids().items() if pids[name] != pid} == {"n-0"}
