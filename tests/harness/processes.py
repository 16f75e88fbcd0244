"""Finds and signals processes."""

from __future__ import annotations

import contextlib
import os
import signal
import time

import psutil

SERVICES = ("membership", "shards", "checkpoint", "monitor")

# Each of these is a word in the command line of one kind of process.
AGENT_PROCESS = "reknit.worker.agent"
NUMA_QUERY_PROCESS = "reknit.worker.restart.numa_binding"

AGENT_VARIABLE = "REKNIT_AGENT"
"""The environment variable that marks an agent, and names the file with its configuration."""


def service_process(name: str = "") -> str:
    """Return a part of the command line of one service, or by default of every service."""
    return f"reknit.services.{name}"


def find_by_environment(*prefixes: str) -> list[int]:
    """Return the sorted PIDs of the other live processes that have a matching variable.

    A variable matches if `NAME=value`, followed by a null character, starts with a prefix.
    Descendants inherit variables, so this also finds orphans and processes in other sessions.
    """
    marks = [b"\0" + os.fsencode(prefix) for prefix in prefixes]
    found = []
    for pid in psutil.pids():
        environment = _environment(pid)
        if any(mark in environment for mark in marks) and pid != os.getpid():
            found.append(pid)
    return found


def _environment(pid: int) -> bytes:
    """Return a process's variables, each between two null bytes. A zombie has none."""
    try:
        # Benchmarks poll all processes while they measure, and pathlib costs more than the read.
        with open(f"/proc/{pid}/environ", "rb", buffering=0) as file:  # noqa: PTH123
            return b"\0" + file.read()
    except OSError:  # The process has exited, or belongs to another user.
        return b""


def send_signal(number: int, *pids: int) -> float:
    """Signal processes, and return the wall-clock time just before that.

    SIGSTOP reaches the oldest process first, and other signals the youngest, so that no parent
    observes a stopped child. The death of a worker also does not wait for that of its parents.
    """
    now = time.time()
    for pid in sorted(pids, reverse=number != signal.SIGSTOP):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
    return now


def kill(*pids: int) -> float:
    """Kill processes so that none of them sees another die, and return the time just before."""
    stopped_at = send_signal(signal.SIGSTOP, *pids)
    send_signal(signal.SIGKILL, *pids)
    return stopped_at
