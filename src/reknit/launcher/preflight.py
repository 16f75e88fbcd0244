"""Checks the transport and the number of workers before any process is started."""

from __future__ import annotations

import asyncio
import contextlib
import json
import subprocess
import sys

from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_count

# Seconds for the transport check. After a timeout, the workers report any problem.
_TRANSPORT_CHECK_TIMEOUT = 60.0
# More workers per core cause a warning. Tests often oversubscribe a little.
_MAX_WORKERS_PER_CORE = 4
# The approximate memory of a worker without a model, and without torch's shared pages.
_WORKER_BYTES = 40 * 2**20
_COUNT_DEVICES = (
    "import sys; from torch.distributed.run import determine_local_world_size as size; "
    "print(size(sys.argv[1]))"
)


async def check_transport(name: str, node: str) -> None:
    """Raise `UsageError` if this node cannot use an all-reduce transport, such as `nccl`.

    If the probe crashes or times out, the check passes and the workers report any problem.
    """
    if name == "tcp":
        return
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-c",
        "from reknit.worker.ring.transports.group import probe; probe()",
        name,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        reply, _ = await asyncio.wait_for(process.communicate(), _TRANSPORT_CHECK_TIMEOUT)
    except TimeoutError:
        return
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode == UsageError.exit_code:
        with contextlib.suppress(ValueError, KeyError):
            details = json.loads(reply)
            raise UsageError(
                f"node {node} cannot join the job: {details['error']}", hint=details["hint"]
            )


def count_workers(nproc: int | str) -> int:
    """Return the number of workers for a value of ``--nproc-per-node``, such as 4 or ``gpu``.

    Devices are counted in a subprocess, so that the launcher never initializes CUDA.
    """
    if isinstance(nproc, int):
        return nproc
    command = [sys.executable, "-P", "-c", _COUNT_DEVICES, nproc]
    result = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if result.returncode:
        cause = result.stderr.strip().rpartition("\n")[2]
        raise UsageError(
            f"failed to resolve --nproc-per-node {nproc}: {cause}",
            hint="set --nproc-per-node to a number, or to auto, cpu, gpu or xpu",
        )
    return int(result.stdout.split()[-1])


def oversubscription_warning(workers: int, cores: int, available: int) -> str | None:
    """Return a warning if the node has too few CPU cores or too little memory for its workers.

    `available` is the available memory in bytes, or 0 if the system does not report it.
    """
    needed = workers * _WORKER_BYTES
    lacks_cores = workers > _MAX_WORKERS_PER_CORE * cores
    lacks_memory = 0 < available < needed
    if not (lacks_cores or lacks_memory):
        return None

    warning = (
        f"{workers} workers on {format_count(cores, 'core')} need about {_format_memory(needed)} "
        "of memory without a model"
    )
    if available:
        warning += f", and {_format_memory(available)} is available"
    if lacks_cores:
        warning += "; workers that share cores do not train faster"
    return f"{warning} (--nproc-per-node auto starts one per core)"


def _format_memory(count: int) -> str:
    if count >= 2**30:
        return f"{count / 2**30:.1f} GiB"
    return f"{count / 2**20:.0f} MiB"
