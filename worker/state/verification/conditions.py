"""Identifies what determines the results of a step apart from the state: the command and the platform."""

from __future__ import annotations

import functools
import json
import platform
import sys
from contextlib import suppress
from pathlib import Path

import torch

from reknit.job.run.resume import hash_command

from .verdict import Condition


def of_command(job: str) -> dict[str, str]:
    """Return a digest of the script's name and arguments, which may contain secrets."""
    command = [Path(script).name for script in sys.argv[:1]] + sys.argv[1:]
    return {
        Condition.ARGUMENTS.value: hash_command(
            json.dumps(command, default=str).encode(), job.encode()
        )
    }


def of_platform(device: torch.device | None) -> dict[str, str]:
    """Return the properties that select the kernels of a rank that computes on an accelerator, or else on the CPU."""
    found = {
        Condition.TORCH.value: str(torch.__version__),
        Condition.HARDWARE.value: _hardware(device),
    }
    if device is None:
        found[Condition.THREADS.value] = str(torch.get_num_threads())
    return found


@functools.cache
def _hardware(device: torch.device | None) -> str:
    instructions = f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}"
    if device is not None:
        get_name = getattr(torch.get_device_module(device), "get_device_name", None)
        return f"{instructions} {device.type if get_name is None else get_name(device)}"
    # Math libraries also select their kernels by the vendor and the cache sizes.
    with suppress(OSError), Path("/proc/cpuinfo").open(errors="replace") as lines:
        for line in lines:
            if line.startswith("model name"):
                return f"{instructions} {line.partition(':')[2].strip()}"
    return instructions
