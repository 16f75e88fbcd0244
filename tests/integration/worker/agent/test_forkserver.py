"""Tests the agent's forkserver in a separate process, because it changes the global state of
`multiprocessing`.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT

WITH_PROCESSES = """
import asyncio, dataclasses, functools, os, signal, socket, sys
from multiprocessing.connection import wait
from pathlib import Path

from reknit.config.child_process_env import AgentContext, Endpoint
from reknit.worker.agent import forkserver as module, processes as client
from reknit.worker.agent.decision.actions import Fork
from reknit.worker.agent.output import Console

async def error_of(work):
    (error,) = await asyncio.gather(work, return_exceptions=True)
    return type(error)

async def exit_during_a_fork_is_no_death_of_the_forkserver(processes, spec):
    first = await processes.fork(spec, ())
    first.kill()
    wait([first.child.sentinel])
    await processes.fork(spec, ())
    assert forkserver.take_exit_code(first.child) == -signal.SIGKILL
    assert not forkserver.lost

async def failed_fork_of_a_standby_causes_no_recovery(processes, spec):
    not_listening = socket.socket(socket.AF_UNIX)
    not_listening.bind("")
    forkserver._listener.address = not_listening.getsockname()
    standby = dataclasses.replace(spec, standby="unused plan")
    assert await error_of(processes.fork(standby, ())) is ConnectionRefusedError
    assert not forkserver.lost
    assert await error_of(processes.fork(spec, ())) is ConnectionRefusedError
    assert forkserver.lost

async def process_of_a_canceled_fork_is_killed(processes, spec):
    reader, writer = socket.socketpair()
    forking = asyncio.create_task(processes.fork_with_torch(functools.partial(writer.recv, 1)))
    await asyncio.sleep(0)
    forking.cancel()
    assert await error_of(forking) is asyncio.CancelledError
    writer.close()
    assert reader.recv(1) == b""

async def nothing_is_forked_without_a_guard(processes, spec):
    os.kill(forkserver.guard_pid, signal.SIGKILL)
    os.waitid(os.P_PID, forkserver.guard_pid, os.WEXITED | os.WNOWAIT)
    assert await error_of(processes.fork_with_torch(print)) is EOFError

async def main():
    context = AgentContext(
        endpoint=Endpoint(url=""), mode="restart", job="j", run="r", node="n", nproc=1,
        script="unused.py", log_dir=str(Path(__file__).parent),
    )
    processes = client.Processes(context, forkserver, Console("n"))
    await globals()[sys.argv[1]](processes, processes.spec(Fork("n-0", 0, 0, 0)))

if __name__ == "__main__":
    client.TORCH = ()  # Skip the slow import of torch.
    forkserver = module.Forkserver("restart")
    try:
        asyncio.run(main())
    finally:
        forkserver.stop()
"""

CLEANED_TMPDIR = """
import asyncio, functools, os, shutil, signal, sys, tempfile
from multiprocessing.connection import Listener
from pathlib import Path
from reknit._compat import stdlib_internals
from reknit._utils import memfd
from reknit.config.sockets import make_socket_directory
from reknit.worker.agent import forkserver as module, guard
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
    process = forkserver.fork(functools.partial(work, sources), modules)
    process.join()
    assert process.exitcode == 0

if __name__ == "__main__":
    # Skip the slow import of torch.
    os.environ["REKNIT_PRELOAD_MODULES"] = "json"
    module.TORCH = ("json",)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        os.environ["TMPDIR"] = tempfile.tempdir = directory
        stdlib_internals.set_temp_dir(make_socket_directory())
        forkserver = Forkserver(mode=sys.argv[1])
        modules = () if sys.argv[1] == "ring" else module.TORCH
        sources = Path(f"/proc/{os.getpid()}/fd/{memfd.create('sources')}")
        try:
            script_snapshot.save(sources, {"/edited.py": b"original"})
            script_snapshot.save(sources, {"/ignored.py": b"later"})
            clean_and_fork()
            clean_and_fork()

            os.kill(forkserver.guard_pid, guard.STOP_SIGNAL)
            os.waitid(os.P_PID, forkserver.guard_pid, os.WEXITED | os.WNOWAIT)
            try:
                forkserver.fork(print, modules)
            except EOFError:
                asyncio.run(forkserver.recover())
            clean_and_fork()
        finally:
            forkserver.stop()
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


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["restart", "ring"])
def test_workers_start_when_tmpdir_was_emptied(tmp_path: Path, mode: str) -> None:
    run_script(tmp_path, CLEANED_TMPDIR, mode)


@pytest.mark.parametrize(
    "scenario",
    [
        "exit_during_a_fork_is_no_death_of_the_forkserver",
        "failed_fork_of_a_standby_causes_no_recovery",
        "process_of_a_canceled_fork_is_killed",
        "nothing_is_forked_without_a_guard",
    ],
)
def test_forks(tmp_path: Path, scenario: str) -> None:
    run_script(tmp_path, WITH_PROCESSES, scenario)


def test_shared_forkserver_exits_quietly_when_the_agent_dies_before_reading_its_status() -> None:
    program = """
import multiprocessing, os, socket
from reknit.worker.agent.preload import serve_shared
agent, status = multiprocessing.Pipe()
if os.fork() == 0:
    agent.close()
    serve_shared((), socket.create_server(("127.0.0.1", 0)), status, b"")
agent.poll(None)
agent.close()
os.wait()
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert result.stderr == b""
