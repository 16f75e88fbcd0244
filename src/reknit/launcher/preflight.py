"""What is checked here before anything of a run is started: checkpoint folder, transport, number of workers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

from reknit.checkpoint.local_cache import PRIVATE, folder_here
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address
from reknit.runtime.atomic_file import make_directory
from reknit.runtime.errors import StoreUnreachable, UsageError
from reknit.runtime.formatting import counted

_PROBE = 4096  # bytes that are written to see that there is room
_STORE_PATIENCE = 5.0  # seconds in which an object store has to answer


def check_checkpoint_dir(where: Path | str, job: str) -> None:
    """See that this node can write a job's checkpoints; a folder is made if it is missing, a bucket is not."""
    fault, hint = _fault(where, job)
    if fault:
        raise UsageError(f"no checkpoint could be written to {where}: {fault}", hint=hint)


def check_data_dir(folder: str) -> None:
    """See that files of the data can be kept on this node."""
    path = Path(folder).expanduser().absolute()
    fault = "it is an address" if is_address(folder) else checkpoint_dir_fault(path, "data")
    if fault:
        raise UsageError(
            f"no files could be kept in {folder}: {fault}",
            hint="give a folder on a disk of this node: --data-dir; without it they are kept in the home",
        )


def checkpoint_dir_fault(where: Path | str, job: str) -> str:
    """Return why the job's checkpoints cannot be written there, in words; empty if they can."""
    return _fault(where, job)[0]


def _fault(where: Path | str, job: str) -> tuple[str, str]:
    """What is wrong, and the next thing to do."""
    if is_address(str(where)):
        probe = ObjectPath.at(str(where), _STORE_PATIENCE) / job / f"probe-{secrets.token_hex(4)}"
        try:  # all that checkpoints need
            probe.write_bytes(b"")
            probe.read_bytes()
            probe.unlink()
            with contextlib.suppress(FileNotFoundError):  # nothing is there yet
                list(probe.parent.iterdir())
        except StoreUnreachable as error:
            return str(error), error.hint
        return _folder_fault(folder_here(where), job, PRIVATE), "set REKNIT_HOME to a folder that you may write to"
    hint = "give a folder that exists or can be made, and that you may write to: --checkpoint-dir"
    return _folder_fault(Path(where), job), hint


def _folder_fault(root: Path, job: str, mode: int = 0o777) -> str:
    own = root / job
    in_the_way = next((fault for path in (*reversed(own.parents), own) if (fault := _obstacle(path))), "")
    if in_the_way:
        return in_the_way
    try:
        make_directory(root, mode)
    except OSError as error:
        return f"it cannot be made ({_in_words(error)})"
    folder = own if own.is_dir() else root
    try:
        os.scandir(folder).close()
    except OSError as error:
        return f"{folder} cannot be listed ({_in_words(error)})"
    try:
        with tempfile.TemporaryFile(dir=folder, buffering=0) as probe:
            if probe.write(bytes(_PROBE)) != _PROBE:
                return f"no space is left in {folder}"
            os.fsync(probe.fileno())
    except OSError as error:
        return f"nothing can be written into {folder} ({_in_words(error)})"
    return ""


def _obstacle(path: Path) -> str:
    """Why this part of the way is no folder, empty if it is one or is not there."""
    try:
        kind = path.stat().st_mode
    except FileNotFoundError:
        return f"{path} is a symbolic link to {path.readlink()}, which does not exist" if path.is_symlink() else ""
    except OSError as error:
        return f"{path} cannot be entered ({_in_words(error)})"
    return "" if stat.S_ISDIR(kind) else f"{path} is not a directory"


def _in_words(error: OSError) -> str:
    return error.strerror or str(error)


_PATIENCE = 60.0  # seconds in which torch is loaded and has looked for a GPU; then the workers say it


async def check_transport(name: str, node: str) -> None:
    """See that a transport can work here; `tcp` always can, and is not worth the time that loading torch costs."""
    if name == "tcp":
        return
    asked = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        "reknit.worker.collective.transport",
        name,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        said, _ = await asyncio.wait_for(asked.communicate(), _PATIENCE)
    except TimeoutError:
        return
    finally:
        if asked.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                asked.kill()
            await asked.wait()
    if asked.returncode == UsageError.exit_code:
        with contextlib.suppress(ValueError, KeyError):
            told = json.loads(said)
            raise UsageError(f"node {node} cannot take part: {told['error']}", hint=told["hint"])


_COUNT_DEVICES = (
    "import sys; from torch.distributed.run import determine_local_world_size as size; print(size(sys.argv[1]))"
)


def count_workers(nproc: int | str) -> int:
    """Resolve ``--nproc-per-node``. torch counts devices in a subprocess, so the launcher never initializes CUDA."""
    if isinstance(nproc, int):
        return nproc
    command = [sys.executable, "-P", "-c", _COUNT_DEVICES, nproc]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if result.returncode:
        cause = result.stderr.strip().rpartition("\n")[2]
        raise UsageError(
            f"failed to resolve --nproc-per-node {nproc}: {cause}", hint="give a number, or auto, cpu, gpu or xpu"
        )
    return int(result.stdout.split()[-1])


PER_CORE = 4  # workers a core that are still worth trying: a test on a small machine wants a few more than it has cores
OWN_MEMORY = 40 * 2**20
"""Bytes that a worker takes for itself before any model (32 MiB measured with torch 2.13; torch itself is shared)."""


def crowded(workers: int, cores: int, available: int) -> str:
    """Say that so many workers are too many for this machine; empty if they are not."""
    need = workers * OWN_MEMORY
    many, big = workers > PER_CORE * cores, 0 < available < need
    if not (many or big):
        return ""
    room = f", {_size(available)} are free" if available else ""
    return (
        f"{workers} workers on {counted(cores, 'core')}: "
        f"they take about {_size(need)} before any model{room}"
        + ("; they share the cores, so more of them do not train faster" if many else "")
        + " (--nproc-per-node auto: one a core)"
    )


def _size(count: int) -> str:
    return f"{count / 2**30:.1f} GiB" if count >= 2**30 else f"{count / 2**20:.0f} MiB"
