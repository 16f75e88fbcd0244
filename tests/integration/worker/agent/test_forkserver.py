"""Tests the agent's forkserver in a separate process, because it changes the global state of
`multiprocessing`.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT

EXIT_DURING_FORK = """
import os, signal
from multiprocessing.connection import wait
from reknit.worker.agent.forkserver import Forkserver
from reknit.worker.process.script_runner import WorkerSpec
from reknit.worker.process import agent_channel as channel

def fork_idle_rank():
    ours, theirs = channel.pair()
    spec = WorkerSpec("n-0", context="{}", script="unused.py", args=(), module=False, threads=1)
    return forkserver.fork(spec, theirs), ours

if __name__ == "__main__":
    forkserver = Forkserver(mode="restart")
    forkserver.ensure_running()
    try:
        forkserver.ensure_shared_running(())
        first, _first_channel = fork_idle_rank()
        os.kill(first.pid, signal.SIGKILL)
        wait([first.process.sentinel])
        second, _second_channel = fork_idle_rank()
        assert forkserver.take_exit_code(first) == -signal.SIGKILL
        assert not forkserver.lost
    finally:
        forkserver.stop(10.0)
"""

REFUSED_FORKS = """
import socket
import pytest
from reknit._compat import stdlib_internals
from reknit.worker.agent.forkserver import Forkserver
from reknit.worker.process.script_runner import WorkerSpec

def fail_to_fork(standby):
    spec = WorkerSpec(
        "n-0", context="{}", script="unused.py", args=(), module=False, threads=1, standby=standby
    )
    with pytest.raises(ConnectionRefusedError):
        forkserver.fork(spec)

if __name__ == "__main__":
    forkserver = Forkserver(mode="restart")
    forkserver.ensure_running()
    not_listening = socket.socket(socket.AF_UNIX)
    not_listening.bind("")
    address = stdlib_internals.switch_forkserver(not_listening.getsockname())
    try:
        fail_to_fork(standby="unused plan")
        assert not forkserver.lost
        fail_to_fork(standby=None)
        assert forkserver.lost
    finally:
        stdlib_internals.switch_forkserver(address)
        forkserver.stop(10.0)
"""

CLEANED_TMPDIR = """
import asyncio, functools, os, shutil, signal, sys, tempfile
from multiprocessing.connection import Listener
from pathlib import Path
from reknit._compat import stdlib_internals
from reknit.config import socket_directory
from reknit.worker.agent import forkserver as module, shared_forkserver
from reknit.worker.agent.forkserver import Forkserver
from reknit.worker.process import script_runner, script_snapshot

def clean():
    for path in Path(os.environ["TMPDIR"]).iterdir():
        shutil.rmtree(path)

def work(sources):
    script_runner.become_main_process()
    clean()
    Listener().close()  # A DataLoader's worker shares its tensors through such a socket.
    assert script_snapshot.activate(sources) == ("/edited.py",)

def clean_and_fork():
    clean()
    process = forkserver.fork_with_torch(functools.partial(work, Path(forkserver.sources)))
    process.join()
    assert process.exitcode == 0

if __name__ == "__main__":
    # Skip the slow import of torch.
    os.environ["REKNIT_PRELOAD_MODULES"] = "json"
    module.TORCH = shared_forkserver.TORCH = ("json",)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.environ["TMPDIR"] = tempfile.tempdir = directory
        stdlib_internals.set_temp_dir(socket_directory.make())
        forkserver = Forkserver(mode=sys.argv[1])
        forkserver.ensure_running()
        try:
            script_snapshot.save(Path(forkserver.sources), {"/edited.py": b"original"})
            script_snapshot.save(Path(forkserver.sources), {"/ignored.py": b"later"})
            clean_and_fork()
            clean_and_fork()

            os.kill(forkserver.guard_pid, signal.SIGUSR1)
            os.waitid(os.P_PID, forkserver.guard_pid, os.WEXITED | os.WNOWAIT)
            try:
                forkserver.check_not_lost()
            except EOFError:
                asyncio.run(forkserver.recover_if_lost())
            clean_and_fork()
        finally:
            forkserver.stop(10.0)
"""


def run_script(tmp_path: Path, source: str, *arguments: str) -> None:
    script = tmp_path / "agent.py"
    script.write_text(source)
    result = subprocess.run(
        [sys.executable, script, *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert result.returncode == 0, result.stderr


def test_forkserver_is_not_considered_dead_if_a_worker_exits_while_another_is_forked(
    tmp_path: Path,
) -> None:
    run_script(tmp_path, EXIT_DURING_FORK)


@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_workers_start_when_tmpdir_was_emptied(tmp_path: Path, mode: str) -> None:
    run_script(tmp_path, CLEANED_TMPDIR, mode)


def test_failed_fork_of_a_standby_does_not_mark_the_forkserver_as_lost(tmp_path: Path) -> None:
    run_script(tmp_path, REFUSED_FORKS)
