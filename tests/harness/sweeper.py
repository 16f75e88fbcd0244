"""Kills the processes that a test run leaves behind, however pytest ends.

Jobs run in their own sessions, so Ctrl-C does not reach them, and an interrupted pytest may skip
its fixtures' cleanup. All descendants of pytest inherit a mark in their environment. The sweeper
kills them when its standard input closes.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from pathlib import Path

_VARIABLE = "TEST_RUN_MARK"


def start() -> subprocess.Popen[bytes]:
    """Start a sweeper for the processes that this process starts from now on.

    The caller must keep the result.
    """
    mark = secrets.token_hex(8)
    sweeper = subprocess.Popen(
        [sys.executable, "-I", __file__, mark],
        stdin=subprocess.PIPE,
        env={},
        start_new_session=True,
    )
    # A forked child that outlives its test must not keep the pipe open.
    os.register_at_fork(after_in_child=sweeper.stdin.close)
    os.environ[_VARIABLE] = mark
    return sweeper


def _kill_marked(entry: bytes) -> bool:
    """Kill the processes whose environment has this entry, and return whether there were any."""
    found = False
    for file in Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            if entry in file.read_bytes().split(b"\0"):
                os.kill(int(file.parent.name), signal.SIGKILL)
                found = True
    return found


if __name__ == "__main__":
    sys.stdin.read()
    # A supervisor may have restarted a child meanwhile.
    while _kill_marked(f"{_VARIABLE}={sys.argv[1]}".encode()):
        pass
