"""Runs short commands, writes the soak test's log, and waits for conditions."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from harness.waiting import WaitFailed


def run(*command: str | Path) -> str:
    """Run a command that finishes immediately, and return its output.

    Raises:
        OSError: If the command fails.
    """
    # The separate session keeps Ctrl-C from interrupting a command that cleans up.
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, start_new_session=True
    )
    if done.returncode:
        raise OSError(f"failed to run {' '.join(map(str, command))}: {done.stderr.strip()}")
    return done.stdout


def disable_dns() -> None:
    """Make name lookups in this mount namespace fail immediately.

    Without a reachable name server, each of torch's lookups takes 10 s.
    """
    if Path("/etc/resolv.conf").exists():
        run("mount", "--bind", os.devnull, "/etc/resolv.conf")


async def holds_within(seconds: float, condition: Callable[[], object]) -> bool:
    """Poll a condition, and return whether it became true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.1)
    return True


async def wait_for(what: str, condition: Callable[[], object], seconds: float = 120.0) -> None:
    """Poll a condition until it is true.

    Raises:
        WaitFailed: If the condition is still false after `seconds`.
    """
    if not await holds_within(seconds, condition):
        raise WaitFailed(f"timed out after {seconds:g} s waiting for {what}")


class Timeline:
    """Writes timestamped lines to a file."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def log(self, text: str, *, show: bool = True) -> None:
        """Append a line to the file, and also print it on stderr if `show` is true."""
        now = time.time()
        line = f"{time.strftime('%H:%M:%S', time.localtime(now))}.{int(now % 1 * 1000):03d} {text}"
        with self._file.open("a") as out:
            print(line, file=out)
        if show:
            print(line, file=sys.stderr, flush=True)
