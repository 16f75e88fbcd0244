"""An agent among others and on its machine: names, heartbeats, memory, a launcher that is gone. Real processes."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from reknit.bus.bus_thread import BusThread
from reknit.events import AgentJoined, DrainAsked, NodeHeartbeat, WorkerExited, WorkerStarted
from support.agents import AgentUnderTest, alive, until

Make = Callable[..., AgentUnderTest]

FOREVER = """
import os, time
print("runs", flush=True)
while True:
    time.sleep(0.05)
"""


def test_a_node_that_comes_back(make_agent: Make) -> None:
    """An agent killed and started again at once: other workers, higher incarnations, no trace of the old drain."""
    one = make_agent(FOREVER).submit()
    one.start()
    before = []
    for round_ in range(3):
        started = one.started(round_ + 1)
        assert started.incarnation > max(before, default=0)
        before.append(started.incarnation)
        if round_ == 1:
            one.publish(DrainAsked(target="w0"))
            assert one.wait() == 0
        else:
            one.signal(signal.SIGKILL)
            one.wait()
            until(lambda pid=started.pid: not alive(pid), "its worker ends with it", 2)
        one.start()
    one.started(4)
    assert len(one.events(AgentJoined)) == 4


def test_a_second_agent_of_the_name_is_refused_by_name_and_the_first_does_not_notice(make_agent: Make) -> None:
    one = make_agent(FOREVER).submit().start()
    old = one.started()
    two = make_agent(FOREVER, folder="two", job=one.job).start()
    assert two.wait(10) == 2
    two.says(f"node 'w0' takes part in job '{one.job}' already: agent pid {one.pid} on ")
    assert not two.descendants()
    assert alive(old.pid)
    assert len(one.events(AgentJoined)) == len(one.events(WorkerStarted)) == 1


def test_a_second_agent_takes_the_name_of_one_that_does_not_answer(make_agent: Make) -> None:
    """Stopped for a while: its name is free then, and when it goes on it leaves."""
    one = make_agent(FOREVER).submit().start()
    old = one.started()
    one.signal(signal.SIGSTOP)
    try:
        two = make_agent(FOREVER, folder="two", job=one.job).start()
        assert two.started(2).incarnation > old.incarnation
    finally:
        one.signal(signal.SIGCONT)
    assert one.wait(10) == 1
    one.says("has taken the name w0")
    until(lambda: not alive(old.pid), "its worker ends with it")


def test_heartbeats_of_the_node(make_agent: Make) -> None:
    one = make_agent(FOREVER).submit().start()
    one.says("runs")
    pid = one.started().pid
    os.kill(pid, signal.SIGSTOP)
    heard: list[NodeHeartbeat] = []
    bus = BusThread(one.endpoint, "test")
    bus.start()
    try:

        def hear(_job: str, pulse: object) -> None:
            if isinstance(pulse, NodeHeartbeat):
                heard.append(pulse)

        bus.call(lambda b: b.pulses(hear, job=one.job))
        until(lambda: heard and heard[-1].workers == {"w0-0": "T"}, "the node says that its worker is stopped")
    finally:
        bus.close()
    assert heard[-1].memory_free > 0
    os.kill(pid, signal.SIGCONT)


def test_nobody_reads_what_it_shows(make_agent: Make) -> None:
    """A launcher that stands still (a terminal after Ctrl-S) holds up neither workers nor the agent."""
    out, into = os.pipe()
    one = make_agent(
        """
        for i in range(20000):
            print("x" * 200)
        open("done.txt", "w").write("done")
        import time
        time.sleep(600)
        """
    ).submit()
    one.start(stdout=into)
    os.close(into)
    until((one.folder / "done.txt").exists, "the script is through")
    one.publish(DrainAsked(target="w0"))
    assert one.wait() == 0
    assert one.log().count("x" * 200) == 20000
    os.close(out)


def test_the_launcher_is_gone(make_agent: Make) -> None:
    """Its pipe is closed: writing to it is refused, training goes on."""
    out, into = os.pipe()
    one = make_agent("import time\nfor i in range(100000):\n    print(i, flush=True); time.sleep(0.02)").submit()
    one.start(stdout=into)
    os.close(into)
    one.started()
    os.close(out)
    until(lambda: "\n30\n" in one.log(), "it goes on")
    one.signal(signal.SIGTERM)
    assert one.wait() == 0


def _memory_cgroup() -> Path | None:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        number, controllers, path = line.split(":", 2)
        if "memory" in controllers.split(","):
            return Path("/sys/fs/cgroup/memory") / path.lstrip("/")
        if number == "0" and (Path("/sys/fs/cgroup") / path.lstrip("/") / "memory.events").exists():
            return Path("/sys/fs/cgroup") / path.lstrip("/")
    return None


def test_out_of_memory(make_agent: Make) -> None:
    above = _memory_cgroup()
    if above is None or os.geteuid() != 0:
        pytest.skip("no memory cgroup, or not root")
    group = above / f"reknit-test-{os.getpid()}"
    try:
        group.mkdir()
        limit = group / ("memory.limit_in_bytes" if (group / "memory.limit_in_bytes").exists() else "memory.max")
        limit.write_text(str(150 * 1024 * 1024))
    except OSError as error:
        pytest.skip(f"cgroups cannot be made here: {error}")
    try:
        one = make_agent(
            """
            import time
            print("runs", flush=True)
            while not __import__("os").path.exists("go"):
                time.sleep(0.02)
            hog = [bytearray(b"x") * (1 << 20) for _ in range(1000)]
            """
        ).submit()
        one.start()
        one.says("runs")
        for process in [psutil.Process(one.pid), *one.descendants()]:
            (group / "cgroup.procs").write_text(str(process.pid))
        (one.folder / "go").touch()
        exited = one.event(WorkerExited)
        assert (exited.code, exited.out_of_memory) == (-9, True)
        one.says("out of memory: the kernel's OOM killer chose it")
        one.end()
    finally:
        until(lambda: not (group / "cgroup.procs").read_text().strip(), "the cgroup is empty")
        group.rmdir()


@pytest.mark.slow
def test_a_forkserver_that_cannot_start(make_agent: Make, tmp_path: Path) -> None:
    (tmp_path / "deadly.py").write_text("import os; os._exit(3)")
    one = make_agent(FOREVER).submit().start({"PYTHONPATH": str(tmp_path), "REKNIT_PRELOAD_MODULES": "deadly"})
    assert one.wait() == 1
    assert one.told().count("could not be started") >= 5
    assert "given up: 5 failures in a row" in one.told()


def test_the_context_is_not_given(tmp_path: Path) -> None:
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
