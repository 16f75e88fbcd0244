"""Tests for lowering and restoring the CPU priority of real processes and threads."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
import threading
from pathlib import Path

import pytest

from reknit.worker.process import cpu_priority
from reknit.worker.process.cpu_priority import can_restore_priority, lower_thread_priority

INCREMENT = 10  # The niceness that background work is expected to add.


def run(source: str) -> str:
    """Run `source` in a subprocess, so that the test process keeps its niceness, and return the
    output.
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(source)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_lowering_thread_priority_does_not_affect_other_threads() -> None:
    before = os.getpriority(os.PRIO_PROCESS, 0)
    seen = []

    def serve() -> None:
        lower_thread_priority()
        seen.append(os.getpriority(os.PRIO_PROCESS, threading.get_native_id()))

    thread = threading.Thread(target=serve)
    thread.start()
    thread.join()
    assert seen == [min(19, before + INCREMENT)]
    assert os.getpriority(os.PRIO_PROCESS, 0) == before


@pytest.mark.skipif(not can_restore_priority(0), reason="this user may not lower niceness again")
def test_process_priority_is_lowered_and_restored_for_threads_and_children() -> None:
    output = run(
        """
        import os, subprocess, threading
        from reknit.worker.process import cpu_priority
        def nice(thread=0): return os.getpriority(os.PRIO_PROCESS, thread)
        os.setpriority(os.PRIO_PROCESS, 0, 0)
        initial = nice()
        stop, ready, ids = threading.Event(), threading.Barrier(3), []
        def work(back):
            if back: cpu_priority.lower_thread_priority()
            ids.append((back, threading.get_native_id()))
            ready.wait(); stop.wait()
        assert cpu_priority.lower()
        threads = [threading.Thread(target=work, args=(b,)) for b in (False, True)]
        for thread in threads: thread.start()
        child = subprocess.Popen(["sleep", "60"])
        ready.wait()
        of = dict(ids)
        print([n - initial for n in (nice(), nice(of[False]), nice(of[True]), nice(child.pid))])
        cpu_priority.restore()
        print([n - initial for n in (nice(), nice(of[False]), nice(of[True]), nice(child.pid))])
        cpu_priority.restore()
        print(nice() - initial)
        stop.set(); child.kill(); child.wait()
        """
    )
    assert output.splitlines() == [
        str([INCREMENT, INCREMENT, min(19, 2 * INCREMENT), INCREMENT]),
        str([0, 0, min(19, 2 * INCREMENT), 0]),
        "0",
    ]


@pytest.mark.skipif(not can_restore_priority(0), reason="this user may not lower niceness again")
def test_process_priority_is_restored_after_timeout() -> None:
    output = run(
        """
        import os, time
        from reknit.worker.process import cpu_priority
        before = os.getpriority(os.PRIO_PROCESS, 0)
        assert cpu_priority.lower(seconds=0.2)
        deadline = time.monotonic() + 60
        while os.getpriority(os.PRIO_PROCESS, 0) != before and time.monotonic() < deadline:
            time.sleep(0.01)
        print(os.getpriority(os.PRIO_PROCESS, 0) - before)
        """
    )
    assert output == "0"


@pytest.mark.skipif(
    not can_restore_priority(0) or not Path("/proc/self/autogroup").exists(),
    reason="autogroup scheduling is unavailable",
)
def test_autogroup_niceness_changes_by_fixed_amount() -> None:
    output = run(
        """
        import os, pathlib
        from reknit.worker.process import cpu_priority
        os.setsid() if os.getpid() != os.getsid(0) else None
        os.setpriority(os.PRIO_PROCESS, 0, 3)
        def group(): return int(pathlib.Path("/proc/self/autogroup").read_text().split()[-1])
        before = group()
        cpu_priority.lower(); print(group() - before)
        cpu_priority.restore(); print(group() - before)
        """
    )
    assert output.split() == [str(INCREMENT), "0"]


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root to switch to an unprivileged user")
def test_priority_is_not_lowered_when_it_cannot_be_restored() -> None:
    output = run(
        """
        import os, resource
        from reknit.worker.process import cpu_priority
        resource.setrlimit(resource.RLIMIT_NICE, (0, 0))
        os.setgroups([]); os.setgid(65534); os.setuid(65534)
        nice = os.getpriority(os.PRIO_PROCESS, 0)
        can_restore = cpu_priority.can_restore_priority(nice)
        print(can_restore, cpu_priority.lower(), os.getpriority(os.PRIO_PROCESS, 0) - nice)
        """
    )
    assert output == "False False 0"


def test_restore_without_lower_is_noop() -> None:
    before = os.getpriority(os.PRIO_PROCESS, 0)
    cpu_priority.restore()
    assert os.getpriority(os.PRIO_PROCESS, 0) == before
