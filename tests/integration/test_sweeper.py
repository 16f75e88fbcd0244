"""No process of a test outlives pytest."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harness.waiting import until
from support.agents import alive

RUN = """
import select, subprocess, sys
from harness import sweeper
kept = sweeper.start()
print(subprocess.Popen(["sleep", "600"], start_new_session=True).pid, flush=True)
"""
# Python would miss a signal that arrives just before a blocking read.
WAIT = "while not select.select([sys.stdin], [], [], 0.1)[0]: pass"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_process_in_another_session_is_killed_when_the_run_is_interrupted(number: int) -> None:
    command, tests = [sys.executable, "-c", RUN + WAIT], Path(__file__).parents[1]
    with subprocess.Popen(command, cwd=tests, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        job = int(run.stdout.readline())
        assert alive(job)
        run.send_signal(number)
        run.wait()
    until(lambda: not alive(job), "the end of the job")


def test_forked_child_does_not_keep_the_sweeper_waiting() -> None:
    # The child reads its standard input, so it lives until the test leaves the context.
    source = RUN + "import os\nkept.communicate() if os.fork() else sys.stdin.read()"
    command, tests = [sys.executable, "-c", source], Path(__file__).parents[1]
    with subprocess.Popen(command, cwd=tests, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as run:
        job = int(run.stdout.readline())
        until(lambda: not alive(job), "the end of the job")
