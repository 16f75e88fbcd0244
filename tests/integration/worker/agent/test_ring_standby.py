"""In ring mode, a worker's replacement is a standby that has imported the script's packages."""

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from harness.waiting import until
from reknit.events import WorkerStarted
from support.agents import AgentUnderTest
from support.restart_jobs import READY

SCRIPT = """
import os, sys, time
from pathlib import Path
preloaded = "heavy" in sys.modules, "sibling" in sys.modules
import sibling, heavy
from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.process.preloading import recorder
incarnation = from_env(WORKER, WorkerContext).incarnation
result = f"{preloaded} {heavy.argv} {heavy.thread.is_alive()} {incarnation}"
Path(f"result-{os.getpid()}").write_text(result)
recorder.finish()  # Joining the ring does this.
time.sleep(1000)
"""
HEAVY = """
import sys, threading, time
argv = sys.argv[1:]
thread = threading.Thread(target=time.sleep, args=(1000,), daemon=True)
thread.start()
"""


@pytest.mark.slow
def test_replacement_worker_is_a_standby(
    make_agent: Callable[..., AgentUnderTest], tmp_path: Path
) -> None:
    (installed := tmp_path / "site-packages").mkdir()
    (installed / "heavy.py").write_text(HEAVY)
    (tmp_path / "sibling.py").write_text("")
    agent = make_agent(SCRIPT, args=("--x",)).submit()
    agent.start({"PYTHONPATH": f"{installed}:{os.environ.get('PYTHONPATH', '')}"})

    def result_of(started: WorkerStarted) -> str:
        file = tmp_path / f"result-{started.pid}"
        return until(lambda: file.exists() and file.read_text(), str(file))

    first = agent.started()
    assert result_of(first) == f"(False, False) ['--x'] True {first.incarnation}"
    agent.wait_for_output(READY)
    os.kill(first.pid, signal.SIGKILL)
    second = agent.started(2)
    assert result_of(second) == f"(True, False) ['--x'] True {second.incarnation}"
    agent.signal(signal.SIGTERM)
    agent.wait()
