"""Finds the CPUs to which ``--numa-binding`` binds each rank.

torch's code for this initializes CUDA, which neither the agent nor a rank before its script may do.
The agent therefore runs this module as a program, once.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from contextlib import suppress

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError


async def find_cpus(mode: str) -> list[tuple[int, ...]]:
    """Return the CPUs for each visible GPU.

    Raises:
        UsageError: If torch cannot determine them.
    """
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        __name__,
        mode,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=pipe,
        stderr=pipe,
    )
    try:
        out, err = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    if process.returncode:
        lines = err.decode(errors="replace").strip().splitlines()
        cause = lines[-1] if lines else f"exit code {process.returncode}"
        raise UsageError(
            f"failed to apply --numa-binding {mode}: {cause}",
            hint="remove the cause, or the option",
        )
    return [tuple(cpus) for cpus in json.loads(out.splitlines()[-1])]


def cpus_of(by_gpu: Sequence[tuple[int, ...]], local_rank: int) -> tuple[int, ...]:
    """Return the CPUs of a rank, or an empty tuple without binding.

    As in torchrun, local rank n uses GPU n.

    Raises:
        UsageError: If there is no such GPU.
    """
    if not by_gpu:
        return ()
    if local_rank >= len(by_gpu):
        raise UsageError(
            f"--numa-binding found no GPU for local rank {local_rank}",
            hint="reduce --nproc-per-node, or make more devices visible",
        )
    return by_gpu[local_rank]


def _main(mode: str) -> None:
    # The agent imports this module, and must not import torch.
    from reknit.worker.device.inventory import device_count  # noqa: PLC0415

    by_gpu = [
        sorted(torch_internals.numa_query(mode, gpu)()) for gpu in range(device_count("cuda"))
    ]
    if not by_gpu:
        sys.exit("no CUDA device is visible")
    for gpu, cpus in enumerate(by_gpu):
        if not cpus:
            sys.exit(f"this process may use none of the CPUs near GPU {gpu}")
    print(json.dumps(by_gpu))  # noqa: T201


if __name__ == "__main__":
    _main(sys.argv[1])
