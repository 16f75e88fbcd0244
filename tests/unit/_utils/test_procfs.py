"""Tests for the state of processes in /proc."""

import os
import subprocess
import threading

from reknit._utils import procfs


def test_zombie_has_no_start_time():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert procfs.start_time(child.pid) >= procfs.start_time(os.getpid()) > 0
        assert child.pid in procfs.own_descendants()
        assert child.pid not in procfs.own_descendants(spared={child.pid})
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert procfs.start_time(child.pid) == procfs.NOT_RUNNING


def test_each_thread_has_its_own_state():
    states = {}

    def read() -> None:
        states.update(procfs.table(procfs.threads(os.getpid())))

    reader = threading.Thread(target=read)
    reader.start()
    reader.join()
    assert os.getpid() in states
    assert states[reader.native_id].state == "R"
