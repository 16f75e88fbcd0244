"""Describes the benchmark's machine, and measures the CPU use of unrelated processes."""

from __future__ import annotations

import contextlib
import os
import platform
import re
import subprocess
import time
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil

from harness.sandbox import Sandbox

QUIET = 0.1
"""Maximum fraction of CPU time that other processes may use on a machine that counts as idle."""


def describe() -> dict[str, Any]:
    """Return the machine's CPU, GPU, memory, software versions and current load."""
    return {
        "cpu": _cpu_model(),
        "cores": cores(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30, 1),
        "system": platform.platform(terse=True),
        "python": platform.python_version(),
        "torch": version("torch"),
        "load_1m": load(),
    } | _gpu()


def _gpu() -> dict[str, str]:
    command = ["nvidia-smi", "--id=0", "--query-gpu=name,driver_version", "--format=csv,noheader"]
    with contextlib.suppress(OSError, ValueError, subprocess.SubprocessError):
        name, driver = subprocess.check_output(command, text=True, timeout=20).strip().split(", ")
        return {"gpu": name, "driver": driver}
    return {}


def _cpu_model() -> str:
    match = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return match[1] if match else platform.machine()


def cores() -> int:
    """Return how many cores this process may use."""
    return len(os.sched_getaffinity(0))


def load() -> float:
    """Return the load average of the last minute."""
    return round(os.getloadavg()[0], 2)


@dataclass(frozen=True, slots=True)
class Busy:
    """The CPU seconds that the whole machine and each process of the benchmark have used."""

    at: float
    total: float
    ours: dict[int, float]

    @classmethod
    def now(cls, *sandboxes: Sandbox) -> Busy:
        """Sample the CPU time counters."""
        times = psutil.cpu_times()
        ours: dict[int, float] = {}
        for pid in (pid for sandbox in sandboxes for pid in sandbox.alive()):
            try:
                used = psutil.Process(pid).cpu_times()
            except psutil.NoSuchProcess:
                continue
            ours[pid] = used.user + used.system
        return cls(
            time.monotonic(),
            sum(times) - times.idle - times.iowait - times.guest - times.guest_nice,
            ours,
        )

    def others_since(self, before: Busy) -> float:
        """Return the fraction of the CPU time that other processes have used since `before`.

        The time of a benchmark process that has exited in between is attributed to other processes.
        """
        seconds = max(self.at - before.at, 1e-9) * (os.cpu_count() or 1)
        ours = sum(used - before.ours.get(pid, 0.0) for pid, used in self.ours.items())
        return max(0.0, (self.total - before.total - ours) / seconds)


def wait_until_quiet(at_most: float) -> None:
    """Wait up to `at_most` seconds until the machine has been idle for half a second."""
    deadline = time.monotonic() + at_most
    while time.monotonic() < deadline:
        before = Busy.now()
        time.sleep(0.5)
        if Busy.now().others_since(before) < QUIET:
            return
