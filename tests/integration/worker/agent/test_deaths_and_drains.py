"""Workers that die, freeze, are evicted, drained and stopped: real processes, real signals."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from reknit.events import AgentLeft, DrainAsked, JobStopAsked, WorkerExited, WorkerFinished, WorkerStarted, WorkerStuck
from support.agents import AgentUnderTest, alive, until

Make = Callable[..., AgentUnderTest]

FOREVER = """
import os, time
print("runs", flush=True)
while True:
    time.sleep(0.05)
"""
# what a session does with SIGTERM: it goes on to the end of its step, saves, and exits with 0
DRAINS = """
import threading, time
from reknit.worker.training import current_session
asked = threading.Event()
class Current:
    step, slot, samples, bus = 1, -1, (), None
    def drain(self, reason):
        print("drain", reason, flush=True)
        asked.set()
current_session.set_current(Current())
print("runs", flush=True)
while not asked.wait(0.05):
    pass
time.sleep({save})
open("saved.txt", "w").write("saved")
"""


def test_a_killed_worker_is_started_again(make_agent: Make) -> None:
    one = make_agent(FOREVER, nproc=2).submit().start()
    first, second = one.started(1), one.started(2)
    one.register(first)
    until(lambda: "runs" in one.log(first.worker), "the script's first line")
    os.kill(first.pid, signal.SIGKILL)
    exited = one.event(WorkerExited)
    assert (exited.worker, exited.incarnation, exited.pid) == (first.worker, first.incarnation, first.pid)
    assert (exited.code, exited.signal, exited.expected, exited.out_of_memory) == (-9, "SIGKILL", False, False)
    again = one.started(3)
    assert (again.worker, again.attempt) == (first.worker, 1)
    assert again.incarnation > first.incarnation
    assert alive(second.pid)
    one.says("killed by signal 9 (SIGKILL) from outside")
    until(lambda: one.log(first.worker).count("runs") == 2, "both processes in one log")


# https://github.com/pytorch/pytorch/issues/68258: killed after a fixed time, whatever the script was saving
def test_drain_by_signal_waits_for_the_step(make_agent: Make, tmp_path: Path) -> None:
    one = make_agent(DRAINS.format(save=0.7), grace=20.0).submit().start()
    one.says("runs")
    one.signal(signal.SIGTERM)
    assert one.wait() == 0
    assert (tmp_path / "saved.txt").exists()
    assert "drain SIGTERM" in one.told()
    exited = one.event(WorkerExited)
    assert (exited.code, exited.expected) == (0, True)
    assert one.event(AgentLeft).reason == "as asked"


def test_drain_does_not_wait_longer_than_the_grace(make_agent: Make, tmp_path: Path) -> None:
    one = make_agent(DRAINS.format(save=600), grace=0.3).submit().start()
    one.says("runs")
    one.publish(DrainAsked(target="w0", reason="maintenance"))
    assert one.wait() == 0
    assert not (tmp_path / "saved.txt").exists()
    exited = one.event(WorkerExited)
    assert (exited.code, exited.expected) == (-9, True)
    assert one.event(AgentLeft).reason == "drained: maintenance"
    one.says("did not leave in time (drained: maintenance): killed")


def test_a_script_without_a_session_ends_on_the_first_word(make_agent: Make) -> None:
    one = make_agent(FOREVER).submit().start()
    one.says("runs")
    one.publish(JobStopAsked(reason="enough"))
    assert one.wait() == 0
    exited = one.event(WorkerExited)
    assert (exited.code, exited.expected) == (143, True)


def test_a_second_signal_ends_it_at_once(make_agent: Make) -> None:
    one = make_agent(DRAINS.format(save=600), grace=600.0, nproc=2).submit().start()
    until(lambda: one.told().count("runs") == 2, "both run")
    below = one.descendants()
    one.signal(signal.SIGINT)
    one.says("drain SIGTERM")
    time.sleep(2.0)  # a signal that comes sooner is no second wish
    one.signal(signal.SIGTERM)
    assert one.wait(10) == 143
    until(lambda: not any(alive(p.pid) for p in below), "nothing is left", 2)


def test_hangups_are_survived(make_agent: Make) -> None:
    one = make_agent(FOREVER).submit().start()
    one.says("runs")
    pid = one.started().pid
    one.signal(signal.SIGHUP)
    os.kill(pid, signal.SIGHUP)
    os.kill(pid, signal.SIGINT)
    one.publish(DrainAsked(target="w0"))
    assert one.wait() == 0
    assert one.event(WorkerExited).code == 143


def test_a_stopped_worker_is_seen(make_agent: Make) -> None:
    one = make_agent(FOREVER).submit().start()
    one.says("runs")
    started = one.started()
    os.kill(started.pid, signal.SIGSTOP)
    stuck = one.event(WorkerStuck)
    assert (stuck.worker, stuck.incarnation, stuck.state) == (started.worker, started.incarnation, "T stopped")
    assert 0.5 < stuck.seconds < 3
    os.kill(started.pid, signal.SIGCONT)
    assert one.event(WorkerStuck, 2).state == "R running"


def test_an_evicted_worker_that_does_not_come_back(make_agent: Make) -> None:
    one = make_agent(FOREVER, evict_grace=0.5).submit().start()
    one.says("runs")
    started = one.started()
    member = one.register(started)
    one.world(1, member)
    os.kill(started.pid, signal.SIGSTOP)
    one.world(2)
    again = one.started(2)
    assert again.worker == started.worker
    exited = one.event(WorkerExited)
    assert (exited.code, exited.expected, exited.pid) == (-9, False, started.pid)
    one.says("was ended by its agent (evicted, and not back within 0.5 s)")


def test_the_scripts_go_on_after_the_last_step(make_agent: Make, tmp_path: Path) -> None:
    one = make_agent(
        """
        import os, time
        print("runs", flush=True)
        while not os.path.exists("go"):
            time.sleep(0.02)
        open("evaluated.txt", "w").write("done")
        """,
        grace=0.1,
    ).submit()
    one.start()
    one.says("runs")
    started = one.started()
    one.world(1, one.register(started))
    one.publish(WorkerFinished(worker=started.worker, incarnation=started.incarnation, generation=1, step=9))
    one.finished("completed")
    # longer than the grace, which is for those who were asked to leave
    time.sleep(0.5)
    assert alive(started.pid)
    (tmp_path / "go").touch()
    assert one.wait() == 0
    assert (tmp_path / "evaluated.txt").exists()
    exited = one.event(WorkerExited)
    assert (exited.code, exited.expected, exited.last_step) == (0, True, 9)


def test_the_last_line_is_the_root_cause(make_agent: Make) -> None:
    one = make_agent(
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
    one.start()
    one.says("runs")
    exited = one.event(WorkerExited)
    assert exited.worker == "w0-1"
    one.finished("failed", "w0-1 raised ValueError: boom", "w0-1")
    assert one.wait(10) == 1
    lines = one.err.read_text().splitlines()
    root = lines.index("[w0] the run failed: w0-1 raised ValueError: boom")
    assert lines[root + 1] == f"[w0] it began with w0-1, see {exited.log}"
    assert lines[-1] == "[w0]   ValueError: boom"


def test_more_and_fewer_workers(make_agent: Make) -> None:
    one = make_agent(DRAINS.format(save=0)).submit().start()
    first = one.started()
    one.targets(w0=3)
    assert {one.started(2).worker, one.started(3).worker} == {"w0-1", "w0-2"}
    until(lambda: one.told().count("runs") == 3, "three run")
    one.targets(w0=1)
    gone = {one.event(WorkerExited, 1).worker, one.event(WorkerExited, 2).worker}
    assert gone == {"w0-1", "w0-2"}
    assert alive(first.pid)
    assert all(e.expected for e in one.events(WorkerExited))


def test_nodes_leave_one_at_a_time(make_agent: Make) -> None:
    nodes = [make_agent(DRAINS.format(save=0), folder=f"n{i}", node=f"n{i}", job="leaving-job") for i in range(3)]
    nodes[0].submit()
    for node in nodes:
        node.start()
    until(lambda: all("runs" in node.told() for node in nodes), "all run")
    pids = {e.node: e.pid for e in nodes[0].events(WorkerStarted)}
    for i in (1, 0, 2):
        nodes[i].signal(signal.SIGTERM)
        assert nodes[i].wait() == 0
        assert nodes[0].events(AgentLeft)[-1].node == f"n{i}"
        left = {e.node for e in nodes[0].events(AgentLeft)}
        assert all(alive(pid) for name, pid in pids.items() if name not in left)
    assert len(nodes[0].events(WorkerStarted)) == 3


@pytest.mark.slow
def test_a_process_that_is_not_reaped(make_agent: Make) -> None:
    """A tracer that never waits keeps the killed worker a zombie: the agent names it and goes."""
    one = make_agent(FOREVER, grace=0.2).submit().start()
    one.says("runs")
    pid = one.started().pid
    seize = (
        "import ctypes, sys, time; done = ctypes.CDLL(None).ptrace(0x4206, int(sys.argv[1]), 0, 0); "
        "print(done, flush=True); time.sleep(600)"
    )
    with subprocess.Popen([sys.executable, "-c", seize, str(pid)], stdout=subprocess.PIPE) as tracer:
        try:
            assert tracer.stdout is not None
            if tracer.stdout.readline() != b"0\n":
                pytest.skip("ptrace is not allowed here")
            one.signal(signal.SIGTERM)
            assert one.wait(20) == 0
            one.says(f"PID {pid} not reaped")
        finally:
            tracer.kill()
