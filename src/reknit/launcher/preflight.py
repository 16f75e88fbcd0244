"""Checks the storage, the transport and the number of workers before any process is started.

A *lasting* fault of a checkpoint directory, such as a missing permission, needs a different
setting. A full disk or an outage is *temporary*. The checks react as follows::

                              Lasting fault   Full disk          Outage
    probe_lasting_fault       returns it      StoreUnreachable   StoreUnreachable
    check_checkpoint_dir      UsageError      passes             passes
    wait_for_checkpoint_dir   UsageError      UsageError         retries

Every fault of an object store or of its local cache counts as lasting.
"""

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
from typing import NamedTuple

from reknit._utils.atomic_file import make_directory
from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit._utils.formatting import format_count
from reknit._utils.state_files import is_out_of_space
from reknit.checkpoint.deadline import call_with_retries, call_within
from reknit.checkpoint.local_cache import CACHE_PERMISSIONS, local_directory
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address, is_outage

_PROBE_BYTES = 4096  # Bytes written to check for free space.
_STORE_TIMEOUT = 5.0  # Seconds to wait for an object store.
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


class StorageFault(NamedTuple):
    """Why checkpoints cannot be written to a location, and how to fix that."""

    problem: str
    hint: str


class _TemporaryFault(CheckpointError):
    """A directory is full, or its file system has an outage. No public function raises this."""


def check_checkpoint_dir(location: Path | str, job: str) -> None:
    """Raise `UsageError` if this node cannot write the job's checkpoints to `location`.

    A missing directory is created, but a missing object store bucket is not. A directory that is
    full or unavailable passes, because this node may be needed by a run that is training or can
    resume from memory. An object store fails if it is unreachable or its local cache is full.
    """
    with contextlib.suppress(StoreUnreachable):
        _raise_fault(location, probe_lasting_fault(location, job))


def wait_for_checkpoint_dir(location: str, job: str) -> None:
    """Wait for a directory that is unavailable.

    A new run needs it to find its checkpoints and to record its start.

    Raises:
        UsageError: If the directory is full or not writable.
        StoreUnreachable: If the outage does not end in time.
    """
    if not location or is_address(location):
        return
    try:
        fault = call_with_retries(lambda: _probe_location(location, job), location)
    except _TemporaryFault as error:
        # The disk is full: `call_with_retries` handles the faults whose `__cause__` is an outage.
        hint = "free some space, or set --checkpoint-dir to another directory"
        fault = StorageFault(str(error), hint)
    _raise_fault(location, fault)


def probe_lasting_fault(location: Path | str, job: str) -> StorageFault | None:
    """Return what is wrong with the setting of the checkpoint location, if anything is.

    Raises:
        StoreUnreachable: If a directory is full, returns I/O errors or does not respond.
    """
    if is_address(str(location)):
        return _probe_location(location, job)
    try:
        return call_within(lambda: _probe_location(location, job), location)
    except _TemporaryFault as error:
        raise StoreUnreachable(str(error)) from error


def _raise_fault(location: Path | str, fault: StorageFault | None) -> None:
    if fault is not None:
        raise UsageError(
            f"cannot write checkpoints to {location}: {fault.problem}", hint=fault.hint
        )


def check_data_dir(directory: str) -> None:
    """Raise `UsageError` unless the data cache can use this local directory."""
    fault: str | None
    if is_address(directory):
        fault = "it is a URL, not a local path"
    else:
        fault = probe_directory(Path(directory).expanduser().absolute(), subdirectory="data")
    if fault:
        raise UsageError(
            f"cannot cache data in {directory}: {fault}",
            hint=(
                "set --data-dir to a local directory, or omit the flag to use the default location"
            ),
        )


def probe_directory(location: Path, subdirectory: str, mode: int = 0o777) -> str | None:
    """Create `location`, and return why its subdirectory is not writable now, or None if it is."""
    try:
        return _create_and_probe(location, subdirectory, mode)
    except _TemporaryFault as error:
        return str(error)


def _probe_location(location: Path | str, job: str) -> StorageFault | None:
    """Probe a directory, or an object store and its local cache, by writing to it."""
    if is_address(str(location)):
        probe = ObjectPath.at(str(location), _STORE_TIMEOUT) / job / f"probe-{secrets.token_hex(4)}"
        try:  # Try each operation that checkpoints need.
            probe.write_bytes(b"")
            probe.read_bytes()
            probe.unlink()
            with contextlib.suppress(FileNotFoundError):  # The prefix is still empty.
                list(probe.parent.iterdir())
        except StoreUnreachable as error:
            # A wrong endpoint looks like an outage, so this counts as a lasting fault.
            return StorageFault(str(error), error.hint)
        problem = probe_directory(local_directory(location), job, CACHE_PERMISSIONS)
        hint = "set REKNIT_HOME to a writable directory"
    else:
        problem = _create_and_probe(Path(location), job)
        hint = "set --checkpoint-dir to a directory that is writable or can be created"
    return None if problem is None else StorageFault(problem, hint)


def _create_and_probe(root: Path, subdirectory: str, mode: int = 0o777) -> str | None:
    """Create `root` and write a test file. Return the description of a lasting fault, or None."""
    target = root / subdirectory
    for path in (*reversed(target.parents), target):
        if problem := _why_not_a_directory(path):
            return problem

    try:
        make_directory(root, mode)
    except OSError as error:
        return _describe_or_raise("the directory cannot be created", error)

    # `Path.is_dir` may raise an error during an outage.
    directory = target if os.path.isdir(target) else root  # noqa: PTH112
    try:
        os.scandir(directory).close()
    except OSError as error:
        return _describe_or_raise(f"{directory} cannot be listed", error)

    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            if probe.write(bytes(_PROBE_BYTES)) != _PROBE_BYTES:
                raise _TemporaryFault(f"no space is left in {directory}")
            os.fsync(probe.fileno())
    except OSError as error:
        return _describe_or_raise(f"{directory} is not writable", error)
    return None


def _why_not_a_directory(path: Path) -> str | None:
    """Return why `path` cannot be a directory, or None if it is one or does not exist."""
    try:
        kind = path.stat().st_mode
    except FileNotFoundError:
        if path.is_symlink():
            return f"{path} is a symbolic link to {path.readlink()}, which does not exist"
        return None
    except OSError as error:
        return _describe_or_raise(f"{path} is not accessible", error)
    if not stat.S_ISDIR(kind):
        return f"{path} is not a directory"
    return None


def _describe_or_raise(problem: str, error: OSError) -> str:
    """Return the description of a lasting fault, and raise `_TemporaryFault` for any other."""
    description = f"{problem} ({error.strerror or error})"
    if is_outage(error) or is_out_of_space(error):
        raise _TemporaryFault(description) from error
    return description


async def check_transport(name: str, node: str) -> None:
    """Raise `UsageError` if this node cannot use an all-reduce transport, such as `nccl`.

    If the probe crashes or times out, the check passes and the workers report any problem.
    """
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
