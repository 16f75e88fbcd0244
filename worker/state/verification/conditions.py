"""Identifies the command and the platform, which also determine the results of a step."""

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
    command = list(sys.argv)
    if command:
        command[0] = Path(command[0]).name
    encoded = json.dumps(command, default=str).encode()
    return {Condition.ARGUMENTS.value: hash_command(encoded, job.encode())}


def of_platform(device: torch.device | None) -> dict[str, str]:
    """Return the properties that select the kernels on an accelerator, or on the CPU for None."""
    conditions = {
        Condition.TORCH.value: str(torch.__version__),
        Condition.HARDWARE.value: _hardware(device),
    }
    if device is None:
        conditions[Condition.THREADS.value] = str(torch.get_num_threads())
    return conditions


@functools.cache
def _hardware(device: torch.device | None) -> str:
    instructions = f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}"
    if device is not None:
        get_name = getattr(torch.get_device_module(device), "get_device_name", None)
        name = device.type if get_name is None else get_name(device)
        return f"{instructions} {name}"

    # Math libraries also select their kernels by the vendor and the cache sizes.
    with suppress(OSError), Path("/proc/cpuinfo").open(errors="replace") as lines:
        for line in lines:
            if line.startswith("model name"):
                _, _, name = line.partition(":")
                return f"{instructions} {name.strip()}"
    return instructions
