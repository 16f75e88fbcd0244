"""Describes the command and the hardware, whose change can explain why a resume differs."""

from __future__ import annotations

import functools
import json
import platform
import sys
from contextlib import suppress
from pathlib import Path

import torch

from reknit.job.run.lifecycle import hash_command
from reknit.worker.device.inventory import model_name


def command_digest(job: str) -> str:
    """Hash the script's name and arguments, slowly and with a salt, as they may contain secrets."""
    command = [Path(script).name for script in sys.argv[:1]] + list(sys.argv[1:])
    return hash_command(json.dumps(command, default=str).encode(), job.encode())


@functools.cache
def describe_hardware(device: torch.device | None) -> str:
    """Return the CPU's instruction set, and the model of the accelerator or CPU if it is known."""
    model = ""
    if device is None:
        # Math libraries also select their kernels by the vendor and the cache sizes.
        with suppress(OSError), Path("/proc/cpuinfo").open(errors="replace") as lines:
            model = next((line for line in lines if line.startswith("model name")), "")
    else:
        model = model_name(device) or device.type
    return f"{platform.machine()} {torch.backends.cpu.get_cpu_capability()} {model}"
