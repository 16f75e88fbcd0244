"""Tests that a killed worker is reported as dying before it is reaped, using real processes,
signals and locks.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from harness.waiting import until
from reknit.events import (
    Event,
    ProcessStateChanged,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerStarted,
)
from reknit.worker.process.liveness_lock import LivenessLock
from support.agents import AgentUnderTest, alive

Make = Callable[..., AgentUnderTest]

FOREVER = """
import time
held = bytearray(b"x") * ({megabytes} << 20)
print("runs", flush=True)
while True:
    time.sleep(0.05)
"""
FALLBACK = "worker deaths will only be detected when the process is reaped"


# A single process and its liveness lock


@contextmanager
def child(
    lock: LivenessLock, *, hold: bool = True, then: Callable[[], object] = signal.pause
) -> Iterator[int]:
    """Fork a process that holds the liveness lock, and kill and reap it on exit from the
    context.
    """
    ready, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            if hold:
                lock.hold()
            os.write(write_fd, b"x")
            then()
        finally:
            os._exit(0)
    try:
        os.read(ready, 1)
        yield pid
    finally:
        os.close(ready)
        os.close(write_fd)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        with suppress(ChildProcessError):
            os.waitpid(pid, 0)


def make_lock() -> LivenessLock:
    lock = LivenessLock.make()
    lock.close_descriptor()
    return lock


def test_stopped_process_keeps_lock() -> None:
    lock = make_lock()
    with child(lock) as pid:
        os.kill(pid, signal.SIGSTOP)
        assert not lock.wait_for_release(0.2)
        os.kill(pid, signal.SIGKILL)
        assert lock.wait_for_release(30)


def test_exit_of_forked_child_does_not_release_lock() -> None:
    def fork() -> None:
        if os.fork() == 0:
            os._exit(0)
        os.wait()
        signal.pause()

    lock = make_lock()
    with child(lock, then=fork) as pid:
        assert not lock.wait_for_release(0.3)
        assert lock.holder == pid
    assert lock.wait_for_release(30)


def test_lock_is_released_after_its_holder_has_dropped_the_object() -> None:
    lock = LivenessLock.make()

    def hold_and_drop() -> None:
        LivenessLock.open(lock.descriptor).hold()
        lock.step = 3

    with child(lock, hold=False, then=hold_and_drop):
        until(lambda: lock.step == 3, "the child has held the lock")
        assert lock.wait_for_release(30)
    lock.close_descriptor()


# With a real agent


def exit_events(agent: AgentUnderTest, started: WorkerStarted) -> list[Event]:
    """Return the events about the exit of one worker process, in event log order."""
    kinds = (WorkerDying, WorkerExited, WorkerFailed)
    return [
        e
        for e in agent.events(Event)
        if isinstance(e, kinds) and e.incarnation == started.incarnation
    ]


def registered(agent: AgentUnderTest) -> WorkerStarted:
    """Register the agent's first worker and wait until the agent watches it."""
    agent.wait_for_output("runs")
    started = agent.started()
    agent.world(1, agent.register(started))
    until(lambda: watchers(agent) == 1, "the worker is watched")
    return started


def watchers(agent: AgentUnderTest) -> int:
    """Count the agent's threads that are blocked on a liveness lock."""
    lines = []
    for row in Path(f"/proc/{agent.pid}/maps").read_text().splitlines():
        if "reknit-lifeline" in row:
            first, _, end = row.split()[0].partition("-")
            lines.append(range(int(first, 16), int(end, 16)))
    waiting = 0
    for task in Path(f"/proc/{agent.pid}/task").iterdir():
        with suppress(OSError, ValueError):
            # The first two fields are the system call number and its first argument.
            _, about, *_ = (task / "syscall").read_text().split()
            waiting += any(int(about, 16) in line for line in lines)
    return waiting


@contextmanager
def reaping_suspended(started: WorkerStarted) -> Iterator[None]:
    """Suspend the worker's parent, so that the worker can exit but is not reaped."""
    parent = psutil.Process(started.pid).ppid()
    os.kill(parent, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(parent, signal.SIGCONT)


def test_worker_dying_is_published_before_worker_exited(make_agent: Make) -> None:
    agent = make_agent(FOREVER.format(megabytes=200)).submit().start()
    started = registered(agent)
    with reaping_suspended(started):
        os.kill(started.pid, signal.SIGKILL)
        dying = agent.event(WorkerDying)
        assert not agent.events(WorkerExited)
    assert dying == WorkerDying(
        worker="w0-0", incarnation=started.incarnation, node="w0", pid=started.pid
    )
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.signal, exited.expected) == (-9, "SIGKILL", False)
    again = agent.started(2)
    assert (again.worker, again.attempt) == ("w0-0", 1)
    until(lambda: watchers(agent) == 0, "no watcher thread remains")
    assert [type(e) for e in exit_events(agent, started)] == [WorkerDying, WorkerExited]


@pytest.mark.slow
def test_first_dying_event_lists_other_killed_workers(make_agent: Make) -> None:
    agent = make_agent(FOREVER.format(megabytes=1), nproc=3).submit().start()
    until(lambda: agent.output().count("runs") == 3, "all run")
    started = [agent.started(n) for n in (1, 2, 3)]
    agent.world(1, *(agent.register(s) for s in started))
    until(lambda: watchers(agent) == 3, "all workers are watched")
    # Otherwise one worker could be reaped before the other is reported.
    with reaping_suspended(started[0]):
        # The agent must not notice either death until both workers are killed.
        agent.signal(signal.SIGSTOP)
        for victim in started[:2]:
            os.kill(victim.pid, signal.SIGKILL)
        until(lambda: not any(alive(victim.pid) for victim in started[:2]), "both deaths")
        agent.signal(signal.SIGCONT)
        first = agent.event(WorkerDying)
    reported = {first.worker: first.pid, **first.others}
    assert reported == {s.worker: s.pid for s in started[:2]}


@pytest.mark.slow
def test_stopped_worker_is_not_dying_until_killed(make_agent: Make) -> None:
    agent = make_agent(FOREVER.format(megabytes=1), evict_grace=0.5).submit().start()
    started = registered(agent)
    os.kill(started.pid, signal.SIGSTOP)
    agent.event(ProcessStateChanged)
    assert not exit_events(agent, started)
    with reaping_suspended(started):
        agent.world(2)  # The worker is evicted and does not rejoin in time, so the agent kills it.
        agent.event(WorkerDying)
    agent.event(WorkerExited)
    assert [type(e) for e in exit_events(agent, started)] == [WorkerDying, WorkerExited]


EXITS_ON_REQUEST = """
import os, time
print("runs", flush=True)
while not os.path.exists("go"):
    time.sleep(0.02)
"""


@pytest.mark.slow
def test_script_that_exits_mid_run_is_reported_as_dying(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent(EXITS_ON_REQUEST).submit().start()
    started = registered(agent)
    with reaping_suspended(started):
        (tmp_path / "go").touch()
        agent.event(WorkerDying)
    exited = agent.event(WorkerExited)
    assert (exited.code, exited.expected) == (0, False)


def test_worker_failed_is_published_first_when_script_raises(
    make_agent: Make, tmp_path: Path
) -> None:
    agent = make_agent(EXITS_ON_REQUEST + "raise ValueError('boom')").submit().start()
    started = registered(agent)
    with reaping_suspended(started):
        (tmp_path / "go").touch()
        agent.event(WorkerFailed)
        until(lambda: not alive(started.pid), "the worker has exited")
    agent.event(WorkerExited)
    # The worker publishes WorkerFailed itself. The agent may not have received it when the process
    # exits.
    kinds = [type(e) for e in exit_events(agent, started)]
    assert kinds in ([WorkerFailed, WorkerExited], [WorkerFailed, WorkerDying, WorkerExited])


@pytest.mark.slow
def test_finished_worker_is_not_reported_as_dying(make_agent: Make, tmp_path: Path) -> None:
    agent = make_agent(EXITS_ON_REQUEST).submit().start()
    started = registered(agent)
    agent.publish(
        WorkerFinished(worker="w0-0", incarnation=started.incarnation, generation=1, step=9)
    )
    agent.targets(w0=2)  # Once the agent acts on this event, it has received the earlier one.
    agent.started(2)
    with reaping_suspended(started):
        (tmp_path / "go").touch()
        until(lambda: watchers(agent) == 0, "the watcher has noticed the exit")
    until(lambda: exit_events(agent, started), "the exit is published")
    (exited,) = exit_events(agent, started)
    assert isinstance(exited, WorkerExited)
    assert exited.expected


@pytest.mark.slow
def test_exec_by_script_is_not_reported_as_dying(make_agent: Make, tmp_path: Path) -> None:
    other = "import time; print('other', flush=True); time.sleep(600)"
    agent = (
        make_agent(
            EXITS_ON_REQUEST
            + f"import sys; os.execv(sys.executable, [sys.executable, '-c', {other!r}])"
        )
        .submit()
        .start()
    )
    started = registered(agent)
    (tmp_path / "go").touch()
    agent.wait_for_output("other")
    until(lambda: watchers(agent) == 0, "the liveness lock is released")
    assert alive(started.pid)
    assert not exit_events(agent, started)
    os.kill(started.pid, signal.SIGKILL)
    assert agent.event(WorkerExited).code == -9
    assert [type(e) for e in exit_events(agent, started)] == [WorkerExited]


@pytest.mark.slow
def test_worker_without_lock_is_not_watched(make_agent: Make, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import os\n"
        "from reknit.worker.process.liveness_lock import LivenessLock\n"
        "os.register_at_fork(after_in_child=lambda: setattr(LivenessLock, 'hold', lambda _: None))"
    )
    agent = make_agent(EXITS_ON_REQUEST).submit().start({"PYTHONPATH": str(tmp_path)})
    agent.wait_for_output("runs")
    started = agent.started()
    agent.world(1, agent.register(started))
    agent.wait_for_output("w0-0 does not hold its liveness lock")
    os.kill(started.pid, signal.SIGKILL)
    agent.event(WorkerExited)
    assert [type(e) for e in exit_events(agent, started)] == [WorkerExited]


@pytest.mark.slow
def test_killed_agent_publishes_no_worker_events(make_agent: Make) -> None:
    agent = make_agent(FOREVER.format(megabytes=1)).submit().start()
    started = registered(agent)
    agent.signal(signal.SIGKILL)
    agent.wait()
    until(lambda: not alive(started.pid), "the worker has exited")
    assert not exit_events(agent, started)


@pytest.mark.slow
def test_agent_falls_back_to_exit_status_without_liveness_locks(
    make_agent: Make, tmp_path: Path
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import errno\n"
        "from reknit._utils import libc\n"
        "libc.library.pthread_mutex_init = lambda *_: errno.ENOTSUP\n"
    )
    agent = (
        make_agent(FOREVER.format(megabytes=1), nproc=2)
        .submit()
        .start({"PYTHONPATH": str(tmp_path)})
    )
    agent.wait_for_output("runs")
    started = [agent.started(1), agent.started(2)]
    agent.world(1, *(agent.register(s) for s in started))
    os.kill(started[0].pid, signal.SIGKILL)
    agent.event(WorkerExited)
    agent.started(3)
    assert not agent.events(WorkerDying)
    assert agent.output().count(FALLBACK) == 1
    assert "pthread_mutex_init: Operation not supported" in agent.output()


@pytest.mark.slow
def test_agent_leaks_nothing_after_many_worker_deaths(make_agent: Make) -> None:
    count = 30
    agent = make_agent(EXITS_ON_REQUEST, nproc=count).submit().start()
    workers = [agent.started(n + 1) for n in range(count)]
    until(lambda: agent.output().count("runs") == count, "all run")
    watched = workers[:20]  # The locks of unwatched workers must be closed too.
    for started in watched:
        agent.register(started)
    until(lambda: watchers(agent) == len(watched), "the registered workers are watched")
    for number, started in enumerate(workers):
        os.kill(started.pid, signal.SIGKILL if number % 2 else signal.SIGTERM)
    agent.event(WorkerExited, count)
    agent.started(2 * count)
    until(lambda: watchers(agent) == 0, "no watcher thread remains")
    held = psutil.Process(agent.pid)
    # Each running worker costs one mapped page and one file descriptor. The agent's own lock has a
    # second descriptor, which its guard opens. A watcher thread that is no longer blocked may not
    # have unmapped its page yet.
    maps = Path(f"/proc/{agent.pid}/maps")
    until(
        lambda: maps.read_text().count("reknit-lifeline") == count + 1,
        "only the running processes' pages remain",
    )
    targets = []
    for descriptor in Path(f"/proc/{agent.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The agent has closed it since the listing.
            targets.append(str(descriptor.readlink()))
    assert sum("lifeline" in target for target in targets) == count + 2
    assert held.num_threads() < count
