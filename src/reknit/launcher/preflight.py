"""Checks that run before any process is started: the checkpoint directory, the transport and the number of workers."""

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

from reknit._utils.atomic_file import make_directory
from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit._utils.formatting import format_count
from reknit._utils.state_files import is_out_of_space
from reknit.checkpoint.deadline import call_with_retries, call_within
from reknit.checkpoint.local_cache import PRIVATE, local_directory
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address, is_outage

_PROBE = 4096  # Bytes written to check for free space.
_STORE_TIMEOUT = 5.0  # Seconds to wait for an object store.


class _TemporaryFault(CheckpointError):
    """A directory is full, or its file system has an outage."""


def check_checkpoint_dir(where: Path | str, job: str) -> None:
    """Raise `UsageError` if this node cannot write the job's checkpoints to `where`.

    A missing directory is created, but a missing object store bucket is not. A directory that is
    full or unavailable passes, because this node may be needed by a run that is training or can
    resume from memory.
    """
    with contextlib.suppress(StoreUnreachable):
        _raise_fault(where, *lasting_fault(where, job))


def wait_for_checkpoint_dir(where: str, job: str) -> None:
    """Wait for a directory that is unavailable.

    A new run needs it to find its checkpoints and to record its start.

    Raises:
        UsageError: If the directory is full or not writable.
        StoreUnreachable: If the outage does not end in time.
    """
    if where and not is_address(where):
        try:
            _raise_fault(where, *call_with_retries(lambda: _fault(where, job), where))
        except _TemporaryFault as error:
            _raise_fault(
                where, str(error), "free some space, or set --checkpoint-dir to another directory"
            )


def lasting_fault(where: Path | str, job: str) -> tuple[str, str]:
    """Return what is wrong with the setting of the checkpoint location (empty if nothing is), and a hint.

    Raises:
        StoreUnreachable: If a directory is full, returns I/O errors or does not respond.
    """
    if is_address(str(where)):
        return _fault(where, job)
    try:
        return call_within(lambda: _fault(where, job), where)
    except _TemporaryFault as error:
        raise StoreUnreachable(str(error)) from error


def _raise_fault(where: Path | str, fault: str, hint: str) -> None:
    if fault:
        raise UsageError(f"cannot write checkpoints to {where}: {fault}", hint=hint)


def check_data_dir(directory: str) -> None:
    """Raise `UsageError` unless the data cache can use this local directory."""
    path = Path(directory).expanduser().absolute()
    fault = (
        "it is a URL, not a local path"
        if is_address(directory)
        else checkpoint_dir_fault(path, "data")
    )
    if fault:
        raise UsageError(
            f"cannot cache data in {directory}: {fault}",
            hint=(
                "set --data-dir to a local directory, or omit the flag to use the default location"
            ),
        )


def checkpoint_dir_fault(where: Path, job: str, mode: int = 0o777) -> str:
    """Return why a job's files cannot be written to the directory `where` now, or an empty string if they can."""
    try:
        return _directory_fault(where, job, mode)
    except _TemporaryFault as error:
        return str(error)


def _fault(where: Path | str, job: str) -> tuple[str, str]:
    """Return the problem with a checkpoint location (empty if there is none), and a hint for fixing it."""
    if is_address(str(where)):
        probe = ObjectPath.at(str(where), _STORE_TIMEOUT) / job / f"probe-{secrets.token_hex(4)}"
        try:  # Try each operation that checkpoints need.
            probe.write_bytes(b"")
            probe.read_bytes()
            probe.unlink()
            with contextlib.suppress(FileNotFoundError):  # The prefix is still empty.
                list(probe.parent.iterdir())
        except StoreUnreachable as error:
            return str(error), error.hint
        return checkpoint_dir_fault(
            local_directory(where), job, PRIVATE
        ), "set REKNIT_HOME to a writable directory"
    hint = "set --checkpoint-dir to a directory that is writable or can be created"
    return _directory_fault(Path(where), job), hint


def _directory_fault(root: Path, job: str, mode: int = 0o777) -> str:
    own = root / job
    obstacle = next(
        (fault for path in (*reversed(own.parents), own) if (fault := _directory_problem(path))), ""
    )
    if obstacle:
        return obstacle
    try:
        make_directory(root, mode)
    except OSError as error:
        return _describe("the directory cannot be created", error)
    directory = own if os.path.isdir(own) else root  # noqa: PTH112 - `Path.is_dir` may raise during an outage.
    try:
        os.scandir(directory).close()
    except OSError as error:
        return _describe(f"{directory} cannot be listed", error)
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            if probe.write(bytes(_PROBE)) != _PROBE:
                raise _TemporaryFault(f"no space is left in {directory}")
            os.fsync(probe.fileno())
    except OSError as error:
        return _describe(f"{directory} is not writable", error)
    return ""


def _directory_problem(path: Path) -> str:
    """Return why `path` cannot be used as a directory.

    Empty if it is a directory or does not exist.
    """
    try:
        kind = path.stat().st_mode
    except FileNotFoundError:
        return (
            f"{path} is a symbolic link to {path.readlink()}, which does not exist"
            if path.is_symlink()
            else ""
        )
    except OSError as error:
        return _describe(f"{path} is not accessible", error)
    return "" if stat.S_ISDIR(kind) else f"{path} is not a directory"


def _describe(problem: str, error: OSError) -> str:
    """Return the description of a lasting fault, and raise `_TemporaryFault` for any other."""
    description = f"{problem} ({error.strerror or error})"
    if is_outage(error) or is_out_of_space(error):
        raise _TemporaryFault(description) from error
    return description


# Seconds for the transport check. After a timeout, the workers report any problem.
_TRANSPORT_CHECK_TIMEOUT = 60.0


async def check_transport(name: str, node: str) -> None:
    """Raise `UsageError` if the all-reduce transport `name`, such as `nccl`, cannot be used on this node."""
    if name == "tcp":
        return
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        "reknit.worker.ring.collective.transport",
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


_COUNT_DEVICES = (
    "import sys; from torch.distributed.run import determine_local_world_size as size; "
    "print(size(sys.argv[1]))"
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


# Workers per core above which a warning is printed. Tests often oversubscribe a little.
PER_CORE = 4
OWN_MEMORY = 40 * 2**20
"""An estimate of the bytes that a worker uses without a model.

It excludes torch's own pages, which are shared.
"""


def oversubscription_warning(workers: int, cores: int, available: int) -> str:
    """Return a warning if the node has too few CPU cores or too little memory for its workers, or else "".

    `available` is the available memory in bytes.
    """
    need = workers * OWN_MEMORY
    many = workers > PER_CORE * cores
    big = 0 < available < need
    if not (many or big):
        return ""
    free = f", and {_size(available)} is available" if available else ""
    return (
        f"{workers} workers on {format_count(cores, 'core')} need about {_size(need)} of memory "
        f"without a model{free}"
        + ("; workers that share cores do not train faster" if many else "")
        + " (--nproc-per-node auto starts one per core)"
    )


def _size(count: int) -> str:
    return f"{count / 2**30:.1f} GiB" if count >= 2**30 else f"{count / 2**20:.0f} MiB"
