"""Identifies the command and the platform, which also determine the results of a step.

These *conditions* are saved with the training state, keyed by the values of ``Condition``. If a
step has different results after a resume, a changed condition can explain that. The saved strings
are compared for equality, so a new format would appear as a change for every existing checkpoint.
"""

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
    """Return the condition for the script's arguments and its name, without the directory.

    The arguments may contain secrets, so the value is a deliberately slow hash, salted with the
    name of the ``job``.
    """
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
    """Return the CPU's instruction set, and the model of the accelerator or CPU if it is known."""
    instructions = f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()}"
    if device is not None:
        # Some backends, such as MPS, lack this function.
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
