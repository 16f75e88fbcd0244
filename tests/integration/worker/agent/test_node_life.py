"""Tests for an agent's lifecycle with real processes: node names, heartbeats, memory limits and
launcher loss.
"""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from harness.waiting import until
from reknit.bus.bus_thread import BusThread
from reknit.events import AgentJoined, DrainRequested, NodeHeartbeat, WorkerExited, WorkerStarted
from support.agents import AgentUnderTest, alive

Make = Callable[..., AgentUnderTest]

FOREVER = """
import os, time
print("runs", flush=True)
while True:
    time.sleep(0.05)
"""


@pytest.mark.slow
def test_restarted_agent_starts_workers_with_higher_incarnations(make_agent: Make) -> None:
    """An agent that restarts immediately starts new workers and ignores the earlier drain
    request.
    """
    agent = make_agent(FOREVER).submit()
    agent.start()
    before = []
    for round_ in range(2):
        started = agent.started(round_ + 1)
        assert started.incarnation > max(before, default=0)
        before.append(started.incarnation)
        if round_ == 1:
            agent.publish(DrainRequested(target="w0"))
            assert agent.wait() == 0
        else:
            agent.signal(signal.SIGKILL)
            agent.wait()
            until(lambda pid=started.pid: not alive(pid), "the worker has exited")
        agent.start()
    assert agent.started(3).incarnation > max(before)
    assert len(agent.events(AgentJoined)) == 3


@pytest.mark.slow
def test_duplicate_node_name_is_rejected_without_affecting_first_agent(make_agent: Make) -> None:
    agent = make_agent(FOREVER).submit().start()
    old = agent.started()
    second_agent = make_agent(FOREVER, directory="two", job=agent.job).start()
    assert second_agent.wait() == 2
    second_agent.wait_for_output(
        f"node 'w0' has already joined job '{agent.job}': agent pid {agent.pid} on "
    )
    assert not second_agent.descendants()
    assert alive(old.pid)
    assert len(agent.events(AgentJoined)) == len(agent.events(WorkerStarted)) == 1


@pytest.mark.slow
def test_new_agent_takes_over_name_of_unresponsive_agent(make_agent: Make) -> None:
    """A suspended agent loses its node name, and exits when it resumes."""
    agent = make_agent(FOREVER).submit().start()
    old = agent.started()
    agent.signal(signal.SIGSTOP)
    try:
        second_agent = make_agent(FOREVER, directory="two", job=agent.job).start()
        assert second_agent.started(2).incarnation > old.incarnation
    finally:
        agent.signal(signal.SIGCONT)
    assert agent.wait() == 1
    agent.wait_for_output("has taken the name w0")
    until(lambda: not alive(old.pid), "the worker has exited")


def test_node_heartbeat_reports_worker_state_and_memory(make_agent: Make) -> None:
    agent = make_agent(FOREVER).submit().start()
    agent.wait_for_output("runs")
    pid = agent.started().pid
    os.kill(pid, signal.SIGSTOP)
    received: list[NodeHeartbeat] = []
    bus = BusThread(agent.endpoint, "test")
    bus.start()
    try:

        def on_heartbeat(_job: str, heartbeat: object) -> None:
            if isinstance(heartbeat, NodeHeartbeat):
                received.append(heartbeat)

        bus.call(lambda b: b.subscribe_heartbeats(on_heartbeat, job=agent.job))
        until(
            lambda: received and received[-1].workers == {"w0-0": "T"},
            "the heartbeat reports the worker as stopped",
        )
    finally:
        bus.close()
    assert received[-1].memory_free > 0
    os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
def test_blocked_stdout_does_not_block_agent_or_workers(make_agent: Make) -> None:
    """The launcher does not read the agent's output, like a terminal after Ctrl-S."""
    out, into = os.pipe()
    agent = make_agent(
        """
        for i in range(20000):
            print("x" * 200)
        open("done.txt", "w").write("done")
        import time
        time.sleep(600)
        """
    ).submit()
    agent.start(stdout=into)
    os.close(into)
    until((agent.directory / "done.txt").exists, "the script has printed all lines")
    agent.publish(DrainRequested(target="w0"))
    assert agent.wait() == 0
    until(lambda: agent.log().count("x" * 200) == 20000, "all lines in the log")
    os.close(out)


@pytest.mark.slow
def test_training_continues_when_stdout_is_closed(make_agent: Make) -> None:
    """The launcher has closed its end of the pipe, so the agent's writes fail."""
    out, into = os.pipe()
    agent = make_agent(
        "import time\nfor i in range(100000):\n    print(i, flush=True); time.sleep(0.02)"
    ).submit()
    agent.start(stdout=into)
    os.close(into)
    agent.started()
    os.close(out)
    until(lambda: "\n30\n" in agent.log(), "the script keeps running")
    agent.signal(signal.SIGTERM)
    assert agent.wait() == 0


def _memory_cgroup() -> Path | None:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        number, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            return Path("/sys/fs/cgroup/memory") / path.lstrip("/")
        if number == "0" and (Path("/sys/fs/cgroup") / path.lstrip("/") / "memory.events").exists():
            return Path("/sys/fs/cgroup") / path.lstrip("/")
    return None


def test_oom_kill_is_reported(make_agent: Make) -> None:
    above = _memory_cgroup()
    if above is None or os.geteuid() != 0:
        pytest.skip("no memory cgroup, or not root")
    group = above / f"reknit-test-{os.getpid()}"
    try:
        group.mkdir()
        limit = group / (
            "memory.limit_in_bytes" if (group / "memory.limit_in_bytes").exists() else "memory.max"
        )
        limit.write_text(str(150 * 1024 * 1024))
    except OSError as error:
        pytest.skip(f"cgroups cannot be made here: {error}")
    try:
        agent = make_agent(
            """
            import time
            print("runs", flush=True)
            while not __import__("os").path.exists("go"):
                time.sleep(0.02)
            hog = [bytearray(b"x") * (1 << 20) for _ in range(1000)]
            """
        ).submit()
        agent.start()
        agent.wait_for_output("runs")
        for process in [psutil.Process(agent.pid), *agent.descendants()]:
            (group / "cgroup.procs").write_text(str(process.pid))
        (agent.directory / "go").touch()
        exited = agent.event(WorkerExited)
        assert (exited.code, exited.out_of_memory) == (-9, True)
        agent.wait_for_output("out of memory, terminated by the kernel's OOM killer")
        agent.end()
    finally:
        until(lambda: not (group / "cgroup.procs").read_text().strip(), "the cgroup is empty")
        group.rmdir()


@pytest.mark.slow
def test_agent_exits_when_forkserver_repeatedly_fails_to_start(
    make_agent: Make, tmp_path: Path
) -> None:
    (tmp_path / "deadly.py").write_text("import os; os._exit(3)")
    agent = (
        make_agent(FOREVER)
        .submit()
        .start({"PYTHONPATH": str(tmp_path), "REKNIT_PRELOAD_MODULES": "deadly"})
    )
    assert agent.wait() == 1
    assert agent.output().count("failed to start") >= 5
    assert "not restarting it after 5 consecutive failures" in agent.output()


@pytest.mark.slow
def test_agent_notices_forkserver_that_exits_before_first_fork(
    make_agent: Make, tmp_path: Path
) -> None:
    (tmp_path / "deadly.py").write_text(
        "import os; print('guard', os.getppid(), flush=True); os._exit(3)"
    )
    agent = make_agent(FOREVER).start(
        {"PYTHONPATH": str(tmp_path), "REKNIT_PRELOAD_MODULES": "deadly"}
    )
    guard = int(
        until(lambda: re.search(r"guard (\d+)\n", agent.output()), "the forkserver has started")[1]
    )
    until(lambda: not alive(guard), "the orphan guard has exited")
    agent.submit()
    outcome = until(lambda: re.search(r"\] runs|failed to start", agent.output()), "the first fork")
    assert outcome[0] == "failed to start", "a worker runs without the orphan guard"


def test_agent_exits_when_context_variable_is_missing(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-P", "-m", "reknit.worker.agent"],
        env={k: v for k, v in os.environ.items() if k != "REKNIT_AGENT"},
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
    )
    assert done.returncode == 2
    assert "REKNIT_AGENT is not set" in done.stderr
    assert json.dumps(done.stdout) == '""'


FAILING_SAMPLES = """
from reknit.worker.agent.processes import Processes

def fail(self):
    raise RuntimeError("sampling has failed")

Processes.sample = fail
"""


@pytest.mark.slow
def test_agent_exits_if_its_periodic_task_fails(make_agent: Make, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(FAILING_SAMPLES)
    agent = make_agent(FOREVER).submit().start({"PYTHONPATH": str(tmp_path)})
    assert agent.wait() == 1
    assert "sampling has failed" in agent.output()
