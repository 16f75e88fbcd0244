"""Tests that no worker or descendant process survives when any of a node's processes is killed with
SIGKILL.
"""

import os
import signal
from collections.abc import Callable

import psutil
import pytest

from harness.waiting import until
from reknit.events import WorkerExited, WorkerStarted
from support.agents import AgentUnderTest, alive

Make = Callable[..., AgentUnderTest]

# The script starts a plain child, a child in its own session, children orphaned by a shell, and a
# child that forks twice and calls setsid() without exec.
FAMILY = """
import json, os, subprocess, sys, time
me = json.loads(os.environ["REKNIT_WORKER"])["worker"]
def known(pid):
    open(f"{me}.{pid}", "w").close()
known(subprocess.Popen(["sleep", "1000"]).pid)
known(subprocess.Popen(["sleep", "1001"], start_new_session=True).pid)
command = "sleep 1002 >&2 & echo $!; setsid sleep 1003 >&2 & echo $!"
pids = subprocess.check_output(command, shell=True, text=True)
for pid in pids.split():
    known(pid)
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        known(os.getpid())
        time.sleep(1004)
    time.sleep({seen})
    os._exit(0)
os.wait()
print("family", flush=True)
time.sleep({lives})
""".replace(
    "{seen}", "1.2"
)  # The agent learns a process's owner by scanning the process table once a second.
LASTING = FAMILY.replace("{lives}", "1000")


def children(agent: AgentUnderTest, worker: str = "*") -> set[int]:
    """Return the PIDs of live processes that the scripts started."""
    return {
        pid
        for file in agent.directory.glob(f"{worker}.*")
        if (pid := _number(file.suffix)) and alive(pid)
    }


def _number(suffix: str) -> int:
    return int(suffix[1:]) if suffix[1:].isdecimal() else 0


def ready(agent: AgentUnderTest, families: int) -> set[int]:
    """Wait until `families` scripts have started their children, and return the node's live
    PIDs.
    """
    until(
        lambda: agent.output().count("family") == families,
        "the scripts have started their children",
    )
    return {p.pid for p in agent.descendants()}


@pytest.mark.parametrize("victim", ["agent", "agent's group", "guard", "forkserver"])
@pytest.mark.slow
def test_no_process_survives_sigkill(make_agent: Make, victim: str) -> None:
    agent = make_agent(LASTING, nproc=2).submit().start()
    pids = ready(agent, 2)
    before = [agent.started(1), agent.started(2)]
    assert len(children(agent)) == 10
    assert children(agent) < pids
    forkserver = psutil.Process(before[0].pid).ppid()
    guard = psutil.Process(forkserver).ppid()
    assert psutil.Process(guard).ppid() == agent.pid
    titles = [" ".join(psutil.Process(pid).cmdline()) for pid in (guard, forkserver, before[0].pid)]
    assert titles[0].startswith("reknit guard")
    assert titles[1].startswith("reknit forkserver")
    assert titles[2].startswith(f"reknit worker {agent.job}/{before[0].worker} ")
    match victim:
        case "agent":
            agent.signal(signal.SIGKILL)
        case "agent's group":
            # A launcher may kill the whole process group. The guard survives in its own session.
            os.killpg(agent.pid, signal.SIGKILL)
        case "guard":
            os.kill(guard, signal.SIGKILL)
        case "forkserver":
            os.kill(forkserver, signal.SIGKILL)
    if victim.startswith("agent"):
        until(lambda: not any(map(alive, pids)), "all processes are gone")
        return
    # The agent survives, reports the deaths and restarts the workers. Only the resource tracker
    # remains.
    until(lambda: sum(map(alive, pids)) == 1, "all processes are gone")
    assert {agent.event(WorkerExited, 1).code, agent.event(WorkerExited, 2).code} == {-9}
    agent.wait_for_output("died because the forkserver")
    again = [agent.started(3), agent.started(4)]
    assert {w.worker for w in again} == {w.worker for w in before}
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 0


@pytest.mark.slow
def test_children_of_killed_worker_exit_before_replacement_starts(make_agent: Make) -> None:
    agent = make_agent(LASTING, nproc=2).submit().start()
    ready(agent, 2)
    first, other = sorted((agent.started(1), agent.started(2)), key=lambda e: e.worker)
    agent.register(first)
    theirs = children(agent, other.worker)
    for round_ in range(2):
        ready(agent, round_ + 2)
        mine = children(agent, first.worker)
        assert len(mine) == 5
        os.kill(first.pid, signal.SIGKILL)
        first = agent.started(round_ + 3)
        # The replacement is forked only after the last child has exited.
        assert not any(map(alive, mine))
        assert children(agent, other.worker) == theirs
        assert alive(other.pid)


@pytest.mark.parametrize("end", ["sigterm", "script exits"])
@pytest.mark.slow
def test_no_process_survives_graceful_exit(make_agent: Make, end: str) -> None:
    agent = (
        make_agent(LASTING if end == "sigterm" else FAMILY.replace("{lives}", "0.5"))
        .submit()
        .start()
    )
    pids = ready(agent, 1)
    if end == "sigterm":
        agent.signal(signal.SIGTERM)
    assert agent.wait() == 0
    until(lambda: not any(map(alive, pids | children(agent))), "all processes are gone")


LOADER = """
import torch
from torch.utils.data import DataLoader, Dataset
class Squares(Dataset):
    def __len__(self):
        return 10_000_000
    def __getitem__(self, i):
        return torch.full((1000,), float(i))
loader = DataLoader(Squares(), batch_size=8, num_workers=4, multiprocessing_context="fork")
for n, batch in enumerate(loader):
    if n == 5:
        print("loads", flush=True)
"""


@pytest.mark.slow
def test_loader_processes_exit_with_their_worker(make_agent: Make) -> None:
    agent = (
        make_agent(LOADER)
        .submit()
        .start({"REKNIT_PRELOAD_MODULES": "numpy,torch,reknit.worker.ring.job.process"})
    )
    kills = 3  # The restart backoff grows with each kill.
    for i in range(kills):
        started = agent.started(i + 1)
        agent.register(started)
        until(lambda n=i + 1: agent.output().count("loads") == n, "the loader works")
        mine = [p.pid for p in psutil.Process(started.pid).children(recursive=True)]
        assert len(mine) >= 4
        os.kill(started.pid, signal.SIGKILL)
        agent.started(i + 2)
        assert not any(map(alive, mine))
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 0
    assert len(agent.events(WorkerStarted)) == kills + 1
