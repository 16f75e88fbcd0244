"""Tests for workers that die, hang, or are evicted, drained or stopped, using real processes and
signals.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT, until
from reknit.events import (
    AgentLeft,
    DrainRequested,
    JobStopRequested,
    LeaseLoopChanged,
    WorkerExited,
    WorkerStarted,
)
from support.agents import AgentUnderTest, alive

Make = Callable[..., AgentUnderTest]

FOREVER = """
import os, time
print("runs", flush=True)
while True:
    time.sleep(0.05)
"""
# Mimics a session's handling of SIGTERM: finish the step, save, and exit with code 0.
DRAINS = """
import threading, time
from reknit.worker.process import current_session
draining = threading.Event()
class Current:
    step, slot, samples, bus = 1, -1, (), None
    def drain(self, reason):
        print("drain", reason, flush=True)
        draining.set()
current_session.set_current(Current())
print("runs", flush=True)
while not draining.wait(0.05):
    pass
time.sleep({save})
open("saved.txt", "w").write("saved")
"""


def test_killed_worker_is_restarted(make_agent: Make) -> None:
    agent = make_agent(FOREVER, nproc=2).submit().start()
    first, second = agent.started(1), agent.started(2)
    agent.register(first)
    until(lambda: "runs" in agent.log(first.worker), "the script's first line")
    os.kill(first.pid, signal.SIGKILL)
    exited = agent.event(WorkerExited)
    assert (exited.worker, exited.incarnation, exited.pid) == (
        first.worker,
        first.incarnation,
        first.pid,
    )
    assert (exited.code, exited.signal, exited.expected, exited.out_of_memory) == (
        -9,
        "SIGKILL",
        False,
        False,
    )
    again = agent.started(3)
    assert (again.worker, again.attempt) == (first.worker, 1)
    assert again.incarnation > first.incarnation
    assert alive(second.pid)
    agent.wait_for_output("killed by signal 9 (SIGKILL) from another process")
    until(lambda: agent.log(first.worker).count("runs") == 2, "both processes in one log")


# torchrun kills workers after a fixed time, even while they save:
# https://github.com/pytorch/pytorch/issues/68258
def test_drain_by_signal_waits_for_the_step(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent(DRAINS.format(save=0.7), grace=TIMEOUT).submit().start()
    agent.wait_for_output("runs")
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 0
    assert (tmp_path / "saved.txt").exists()
    assert "drain SIGTERM" in agent.output()
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected) == (0, True)
    assert agent.event(AgentLeft).reason == "requested by a signal or a preemption notice"


@pytest.mark.slow
def test_drain_kills_worker_after_grace_period(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent(DRAINS.format(save=600), grace=0.3).submit().start()
    agent.wait_for_output("runs")
    agent.publish(DrainRequested(target="w0", reason="maintenance"))
    assert agent.wait() == 0
    assert not (tmp_path / "saved.txt").exists()
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected) == (-9, True)
    assert agent.event(AgentLeft).reason == "drained: maintenance"
    agent.wait_for_output("did not exit in time (drained: maintenance)")


def test_script_without_session_ignores_sighup_and_exits_on_first_sigterm(make_agent: Make) -> None:
    agent = make_agent(FOREVER, grace=TIMEOUT).submit().start()
    agent.wait_for_output("runs")
    pid = agent.started().pid
    os.kill(pid, signal.SIGHUP)
    os.kill(pid, signal.SIGINT)
    agent.signal(signal.SIGHUP)  # This is last, because the agent then ends its worker.
    agent.publish(JobStopRequested(reason="enough"))
    assert agent.wait() == 0
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected) == (143, True)


@pytest.mark.slow
def test_unregistered_worker_is_restarted_when_only_it_receives_sigterm(make_agent: Make) -> None:
    """Exit code 0 would complete the run.

    No shards service is running, so the script waits for its first shard.
    """
    agent = (
        make_agent("import reknit\nfor _ in reknit.lease('work', range(4)):\n    pass\n")
        .submit()
        .start()
    )
    agent.event(LeaseLoopChanged)
    os.kill(agent.started().pid, signal.SIGTERM)
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected) == (143, False)
    assert agent.started(2).worker == exited.worker


@pytest.mark.slow
def test_unregistered_worker_is_restarted_when_it_cannot_reach_the_broker(make_agent: Make) -> None:
    source = (
        "from reknit._utils.errors import ControlPlaneUnreachable\nraise "
        "ControlPlaneUnreachable('no reply')\n"
    )
    agent = make_agent(source).submit().start()
    exited = agent.event(WorkerExited)
    assert exited.code == 75
    assert agent.started(2).worker == exited.worker


@pytest.mark.slow
def test_evicted_worker_is_replaced_when_it_does_not_rejoin(make_agent: Make) -> None:
    agent = make_agent(FOREVER, evict_grace=0.5).submit().start()
    agent.wait_for_output("runs")
    started = agent.started()
    member = agent.register(started)
    agent.world(1, member)
    os.kill(started.pid, signal.SIGSTOP)
    agent.world(2)
    again = agent.started(2)
    assert again.worker == started.worker
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected, exited.pid) == (-9, False, started.pid)
    agent.wait_for_output("was evicted and did not rejoin within 0.5 s")


@pytest.mark.slow
def test_output_ends_with_root_cause(make_agent: Make) -> None:
    agent = make_agent(
        """
        import json, os, time
        me = json.loads(os.environ["REKNIT_WORKER"])["worker"]
        if me.endswith("-1"):
            raise ValueError("boom")
        print("runs", flush=True)
        time.sleep(600)
        """,
        nproc=2,
    ).submit()
    agent.start()
    agent.wait_for_output("runs")
    exited = agent.event(WorkerExited)
    assert exited.worker == "w0-1"
    agent.finished("failed", "w0-1 raised ValueError: boom", "w0-1")
    assert agent.wait(10) == 1
    assert agent.err.read_text().count("raised ValueError: boom") == 0  # The launcher prints it.


@pytest.mark.slow
def test_nodes_leave_one_at_a_time(make_agent: Make) -> None:
    nodes = [
        make_agent(DRAINS.format(save=0), directory=f"n{i}", node=f"n{i}", job="leaving-job")
        for i in range(3)
    ]
    nodes[0].submit()
    for node in nodes:
        node.start()
    until(lambda: all("runs" in node.output() for node in nodes), "all run")
    pids = {e.node: e.pid for e in nodes[0].events(WorkerStarted)}
    for i in (1, 0, 2):
        nodes[i].signal(signal.SIGTERM)
        assert nodes[i].wait() == 0
        assert nodes[0].events(AgentLeft)[-1].node == f"n{i}"
        left = {e.node for e in nodes[0].events(AgentLeft)}
        assert all(alive(pid) for name, pid in pids.items() if name not in left)
    assert len(nodes[0].events(WorkerStarted)) == 3


@pytest.mark.slow
def test_agent_exits_when_worker_cannot_be_reaped(make_agent: Make) -> None:
    """A tracer that never calls wait() keeps the killed worker a zombie.

    The agent reports the PID and exits.
    """
    agent = make_agent(FOREVER, grace=0.2).submit().start()
    agent.wait_for_output("runs")
    pid = agent.started().pid
    seize = (
        "import ctypes, sys, time; done = ctypes.CDLL(None).ptrace(0x4206, int(sys.argv[1]), 0, "
        "0); print(done, flush=True); time.sleep(600)"
    )
    with subprocess.Popen(
        [sys.executable, "-c", seize, str(pid)], stdout=subprocess.PIPE
    ) as tracer:
        try:
            assert tracer.stdout is not None
            if tracer.stdout.readline() != b"0\n":
                pytest.skip("ptrace is not allowed here")
            agent.signal(signal.SIGTERM)
            assert agent.wait() == 0
            agent.wait_for_output(f"PID {pid} not reaped")
        finally:
            tracer.kill()
