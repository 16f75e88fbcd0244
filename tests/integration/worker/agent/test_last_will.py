"""Tests that the guard process publishes the last-will message when the agent dies, using real
processes.
"""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest

from harness.waiting import until
from reknit.bus.bus import Received
from reknit.events import AgentJoined, AgentLeft, WorkerExited
from reknit.worker.agent.guard import _publish_will
from reknit.worker.agent.preload import SETUP_VARIABLE
from support.agents import AgentUnderTest, alive

Make = Callable[..., AgentUnderTest]

FOREVER = """
import os, time
print(sorted(os.environ), "runs", flush=True)
while True:
    time.sleep(0.05)
"""


def running(make_agent: Make, nproc: int = 2) -> AgentUnderTest:
    agent = make_agent(FOREVER, nproc=nproc).submit().start()
    until(lambda: agent.output().count("runs") == nproc, "all run")
    guard_of(agent)
    return agent


def guard_of(agent: AgentUnderTest) -> psutil.Process:
    """Return the guard process once it has connected to the broker."""

    def connected() -> psutil.Process | None:
        for child in psutil.Process(agent.pid).children():
            if any(c.status == psutil.CONN_ESTABLISHED for c in child.net_connections("tcp")):
                return child
        return None

    return until(connected, "the guard is connected")


def arrival(agent: AgentUnderTest) -> int:
    received: list[Received] = agent.bus.call(lambda bus: bus.backlog(job=agent.job), timeout=30.0)
    return [r.seq for r in received if isinstance(r.event, AgentJoined)][-1]


@pytest.mark.parametrize(
    "victims", ["agent", "agent and workers", "workers and agent", "agent's group"]
)
@pytest.mark.slow
def test_guard_publishes_agent_left_when_agent_is_killed(make_agent: Make, victims: str) -> None:
    agent = running(make_agent)
    pids = {p.pid for p in agent.descendants()}
    workers = [agent.started(1).pid, agent.started(2).pid]
    match victims:
        case "agent":
            agent.signal(signal.SIGKILL)
        case "agent and workers":
            for pid in (agent.pid, *workers):
                with suppress(ProcessLookupError):  # The guard may have killed the process already.
                    os.kill(pid, signal.SIGKILL)
        case "workers and agent":
            for pid in (*workers, agent.pid):
                with suppress(ProcessLookupError):  # The guard may have killed the process already.
                    os.kill(pid, signal.SIGKILL)
        case "agent's group":
            os.killpg(agent.pid, signal.SIGKILL)
    left = agent.event(AgentLeft)
    assert (left.node, left.lost_join_seq, left.is_from_subreaper) == ("w0", arrival(agent), True)
    assert str(agent.pid) in left.reason
    until(lambda: not any(map(alive, pids)), "all processes are gone")
    assert len(agent.events(AgentLeft)) == 1


@pytest.mark.slow
def test_temporary_directory_is_removed_when_agent_is_killed(make_agent: Make) -> None:
    # tmp_path can be too long for socket paths, and the agent would then use another directory.
    with TemporaryDirectory() as directory:
        scratch = Path(directory)
        agent = make_agent(FOREVER).submit().start({"TMPDIR": directory})
        agent.wait_for_output("runs")
        assert list(scratch.iterdir())
        agent.signal(signal.SIGKILL)
        until(lambda: not list(scratch.iterdir()), "the temporary directory is removed")


@pytest.mark.slow
def test_suspended_agent_does_not_trigger_last_will(make_agent: Make) -> None:
    agent = running(make_agent, nproc=1)
    agent.signal(signal.SIGSTOP)
    worker = agent.started(1).pid
    os.kill(worker, signal.SIGKILL)  # The worker dies while the agent cannot report it.
    until(lambda: not alive(worker), "the worker has exited")
    assert not agent.events(AgentLeft)
    agent.signal(signal.SIGCONT)
    assert agent.event(WorkerExited).code == -signal.SIGKILL
    assert not agent.events(AgentLeft)


def test_last_will_is_hidden_from_workers_and_unused_after_graceful_exit(make_agent: Make) -> None:
    agent = running(make_agent, nproc=1)
    assert SETUP_VARIABLE not in agent.output()
    pids = {p.pid for p in agent.descendants()}
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 0
    until(lambda: not any(map(alive, pids)), "all processes are gone")
    (left,) = agent.events(AgentLeft)
    assert (left.lost_join_seq, left.is_from_subreaper) == (0, False)


@pytest.mark.slow
def test_replacement_guard_inherits_last_will(make_agent: Make) -> None:
    agent = running(make_agent, nproc=1)
    guard_of(agent).kill()
    until(lambda: agent.output().count("runs") == 2, "the worker runs again")
    guard_of(agent)
    agent.signal(signal.SIGKILL)
    assert agent.event(AgentLeft).is_from_subreaper


@pytest.mark.parametrize("will", ["", "{}", '[{"url": "nats://127.0.0.1:1"}, "j", "w0", -1]'])
def test_invalid_last_will_is_ignored(will: str) -> None:
    _publish_will(os.getpid(), will)  # It must neither raise nor wait for this process to die.
