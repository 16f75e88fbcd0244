"""Tests for catch-up with members and joining workers in real processes that are killed or
suspended.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.worker.ring.runtime.joining.catch_up_server import BacklogLimit
from support.ring.feeds import FakeJoiningWorker, FakeRun, ReferenceRun
from support.ring.rings import wait_until

FLOATS = 2_000_000
"""Number of floats in a result or state.

8 MB exceeds the socket buffers, so signals arrive mid-transfer.
"""
TESTS = Path(__file__).parents[5]


class Process:
    def __init__(self, name: str) -> None:
        self.name = name
        self.child = subprocess.Popen(
            [sys.executable, "-m", "support.ring.member_process", name, str(FLOATS)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=TESTS,
            text=True,
        )
        self.address = ""

    @property
    def member(self) -> Member:
        self.wait_until_started()
        return Member(
            worker=self.name,
            incarnation=1,
            node=self.name,
            pid=self.child.pid,
            address=self.address,
        )

    def wait_until_started(self) -> None:
        self.address = self.address or self.child.stdout.readline().strip()

    def step(self) -> int:
        self.wait_until_started()
        self.child.stdin.write("\n")
        self.child.stdin.flush()
        return int(self.child.stdout.readline())

    def signal(self, number: int) -> None:
        os.kill(self.child.pid, number)

    def end(self) -> None:
        self.child.kill()
        self.child.wait()
        self.child.stdin.close()
        self.child.stdout.close()


@pytest.fixture
def processes():
    made = {name: Process(name) for name in ("m0", "m1")}
    yield made
    for process in made.values():
        process.end()


@pytest.fixture
def joining_worker(processes):
    made = FakeJoiningWorker("c", ReferenceRun(FLOATS))
    yield made
    made.close()


def follow(joining_worker: FakeJoiningWorker, processes: dict[str, Process]) -> None:
    joining_worker.client.follow([p.member for p in processes.values()], 1, None)


def wait_for_step(joining_worker: FakeJoiningWorker, step: int) -> None:
    def there() -> bool:
        if joining_worker.error:
            raise joining_worker.error
        return joining_worker.at >= step

    wait_until(there, 60, what=f"{joining_worker.failures}")


_BEGIN = 1 << 16


class PausedRead:
    """Pauses one of the joining worker's threads in the middle of a read."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, thread: str, size: int) -> None:
        self.reached = threading.Event()
        self.resume = threading.Event()
        original = peer_connection.receive_into

        def receive_into(sock, view, each=None) -> None:
            if (
                view.nbytes >= size
                and threading.current_thread().name == thread
                and not self.reached.is_set()
            ):
                # Read only a little, so that the socket buffers do not grow.
                original(sock, view[:_BEGIN], each)
                self.reached.set()
                assert self.resume.wait(60)
                view = view[_BEGIN:]
            original(sock, view, each)

        monkeypatch.setattr(peer_connection, "receive_into", receive_into)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.slow
def test_catch_up_survives_source_killed_or_stopped_mid_result(
    processes, joining_worker, monkeypatch, number
):
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 1.0)
    follow(joining_worker, processes)
    wait_for_step(joining_worker, 0)
    source = processes[joining_worker.client.source]
    held = PausedRead(monkeypatch, "candidate", FLOATS)
    for process in processes.values():
        process.step()
    assert held.reached.wait(60)
    source.signal(number)
    held.resume.set()
    rest = [p for p in processes.values() if p is not source]
    wait_for_step(joining_worker, 1)  # The other member has the same result.
    assert any(failure.startswith(source.name) for failure in joining_worker.failures)
    for process in rest:
        assert process.step() == 2
    wait_for_step(joining_worker, 2)
    assert joining_worker.applied == [0, 1]
    assert joining_worker.loads == [0]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.slow
def test_catch_up_survives_member_killed_or_stopped_mid_state_transfer(
    processes, joining_worker, monkeypatch, number
):
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 1.0)
    for process in processes.values():
        process.step()
    held = PausedRead(monkeypatch, "state-fetch", FLOATS)
    follow(joining_worker, processes)
    assert held.reached.wait(60)
    victim = next(p for p in processes.values() if p.name != joining_worker.client.source)
    victim.signal(number)
    held.resume.set()
    wait_for_step(joining_worker, 1)
    for process in processes.values():
        if process is not victim:
            process.step()
    wait_for_step(joining_worker, 2)
    assert joining_worker.loads == [1]


@pytest.mark.slow
def test_stopped_joining_process_is_disconnected_without_delaying_run(monkeypatch):
    """Once the stopped process's socket buffers are full, its backlog grows until the member
    disconnects it.
    """
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 1.0)
    fake_run = FakeRun(["m0"], ReferenceRun(FLOATS), limit=BacklogLimit(32 << 20))
    code = (
        "import sys, threading\nfrom reknit.events import Member\nfrom support.ring.feeds import "
        "FakeJoiningWorker, ReferenceRun\nc = FakeJoiningWorker('c', "
        "ReferenceRun(int(sys.argv[2])))\nc.client.follow([Member(worker='m0', incarnation=1, "
        "node='m0', pid=0, address=sys.argv[1])], 1, None)\nthreading.Event().wait()\n"
    )
    member = fake_run.members["m0"]
    child = subprocess.Popen(
        [sys.executable, "-c", code, member.member.address, str(FLOATS)], cwd=TESTS
    )
    try:
        wait_until(lambda: member.copied)
        fake_run.advance(2)
        os.kill(child.pid, signal.SIGSTOP)
        fake_run.advance(25)
        assert member.driver.state.step == 27
        wait_until(lambda: not member.catch_up_server.clients, 60)
        with member.driver.lock:
            assert not any(result.holds for result in member.driver.state.results.values())
    finally:
        child.kill()
        child.wait()
        fake_run.close()
