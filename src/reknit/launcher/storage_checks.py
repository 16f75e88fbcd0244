"""Checks the checkpoint location and the state and data directories before any process starts.

A *lasting* fault of a checkpoint directory, such as a missing permission, needs a different
setting. A full disk or an outage is *temporary*. The checks react as follows::

                              Lasting fault   Full disk          Outage
    probe_lasting_fault       returns it      StoreUnreachable   StoreUnreachable
    check_checkpoint_dir      UsageError      passes             passes
    wait_for_checkpoint_dir   UsageError      UsageError         retries

Every fault of an object store or of its local cache counts as lasting, so there is nothing to wait
for, and `wait_for_checkpoint_dir` skips object stores.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from reknit._utils import output
from reknit._utils.atomic_file import make_directory, own_directory
from reknit._utils.errors import CheckpointError, StoreUnreachable, UsageError
from reknit._utils.state_files import is_out_of_space
from reknit.checkpoint.local_cache import CACHE_PERMISSIONS, local_directory
from reknit.checkpoint.storage import (
    CHECKPOINT_DIR_HINT,
    ObjectPath,
    call_with_retries,
    call_within,
    is_address,
    is_outage,
)
from reknit.config.home import Home, JobDirectory, lock

HOME_HINT = "set REKNIT_HOME to a writable directory that supports file locks and renaming"
_PROBE_BYTES = 4096  # Bytes written to check for free space.
_STORE_TIMEOUT = 5.0  # Seconds to wait for an object store.


class StorageFault(NamedTuple):
    """Why checkpoints cannot be written to a location, and how to fix that."""

    problem: str
    hint: str


class _LastingFault(CheckpointError):
    """A directory is unusable until the user intervenes. No public function raises this."""


class _TemporaryFault(CheckpointError):
    """A directory is full, or its file system has an outage. No public function raises this."""


def check_checkpoint_dir(location: Path | str, job: str) -> None:
    """Raise `UsageError` if this node cannot write the job's checkpoints to `location`.

    A missing directory is created, but a missing object store bucket is not. A directory that is
    full or unavailable passes, because this node may be needed by a run that is training or can
    resume from memory. An object store fails if it is unreachable or its local cache is full.
    """
    with contextlib.suppress(StoreUnreachable):
        _raise_if_faulty(location, probe_lasting_fault(location, job))


def default_checkpoint_fault(directory: JobDirectory) -> str:
    """Return why a job without `--checkpoint-dir` cannot save, or an empty string if it can."""
    if Home(directory.home).is_fallback:
        return f"cannot write checkpoints to the temporary state directory {directory.home}"
    with contextlib.suppress(StoreUnreachable):
        if fault := probe_lasting_fault(directory.checkpoints, directory.name):
            return f"cannot write checkpoints to {directory.checkpoints}: {fault.problem}"
    return ""


def probe_home(home: Home) -> str | None:
    """Create the state directory, and return its lasting fault, if it has one."""
    try:
        # In `jobs`, another command would mistake the probe's directory for a job.
        _create_and_probe(home.root, ".", 0o700, needs_locks=True)
    except _LastingFault as error:
        return str(error)
    except _TemporaryFault:
        return None  # A fallback would hide the existing jobs, which will be usable again.
    jobs = home.root / "jobs"
    if jobs.exists() and not os.access(jobs, os.W_OK):
        return f"{jobs} is not writable"
    return None


def usable_home(home: Home) -> Home:
    """Return `home`, or its fallback with a warning if `home` has a lasting fault.

    Raises:
        UsageError: If the fallback is unusable too, or would lack the machine's credentials.
    """
    problem = probe_home(home)
    if problem is None:
        return home
    message = f"cannot use the state directory {home.root}: {problem}"
    # `Path.exists` may raise an error in a directory that is not accessible.
    is_secured = os.path.exists(home.secure)  # noqa: PTH110
    with contextlib.suppress(OSError):
        if not is_secured and probe_home(Home(own_directory(home.fallback.root))) is None:
            output.warn(f"{message}; using {home.fallback.root} for logs and events instead")
            return home.fallback
    raise UsageError(message, hint=HOME_HINT)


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
        fault = call_with_retries(lambda: _probe_checkpoint_dir(location, job), location)
    except _TemporaryFault as error:
        # The disk is full, because `call_with_retries` reports an outage as `StoreUnreachable`.
        hint = "free some space, or set --checkpoint-dir to another directory"
        fault = StorageFault(str(error), hint)
    _raise_if_faulty(location, fault)


def probe_lasting_fault(location: Path | str, job: str) -> StorageFault | None:
    """Return what is wrong with the setting of the checkpoint location, if anything is.

    Raises:
        StoreUnreachable: If a directory is full, returns I/O errors or does not respond.
    """
    if is_address(str(location)):
        return _probe_object_store(location, job)
    try:
        return call_within(lambda: _probe_checkpoint_dir(location, job), location)
    except _TemporaryFault as error:
        raise StoreUnreachable(str(error)) from error


def _raise_if_faulty(location: Path | str, fault: StorageFault | None) -> None:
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
        _create_and_probe(location, subdirectory, mode)
    except (_LastingFault, _TemporaryFault) as error:
        return str(error)
    return None


def _probe_object_store(location: Path | str, job: str) -> StorageFault | None:
    """Write to an object store and to its local cache, and return any fault."""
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
    if problem is None:
        return None
    return StorageFault(problem, HOME_HINT)


def _probe_checkpoint_dir(location: Path | str, job: str) -> StorageFault | None:
    """Return a directory's lasting fault, if any. The caller must handle `_TemporaryFault`."""
    try:
        _create_and_probe(Path(location), job)
    except _LastingFault as error:
        return StorageFault(str(error), CHECKPOINT_DIR_HINT)
    return None


def _create_and_probe(
    root: Path, subdirectory: str, mode: int = 0o777, *, needs_locks: bool = False
) -> None:
    """Create `root` and write a test file, or raise `_LastingFault` or `_TemporaryFault`."""
    target = root / subdirectory
    for path in (*reversed(target.parents), target):
        _check_can_be_directory(path)

    with _operation("the directory cannot be created"):
        make_directory(root, mode)

    # `Path.is_dir` may raise an error during an outage.
    directory = target if os.path.isdir(target) else root  # noqa: PTH112
    with _operation(f"{directory} cannot be listed"):
        os.scandir(directory).close()

    _probe_commit(directory, needs_locks=needs_locks)


def _probe_commit(directory: Path, *, needs_locks: bool) -> None:
    """Perform the file operations of a commit in a new subdirectory, and remove it again."""
    probe = directory / f".probe-{secrets.token_hex(8)}"
    try:
        with _operation(f"{directory} is not writable"):
            make_directory(probe)
            with (probe / "draft").open("wb") as file:
                file.write(bytes(_PROBE_BYTES))
                file.flush()
                os.fsync(file.fileno())
        with _operation(f"failed to rename a file in {directory}"):
            committed = (probe / "draft").rename(probe / "committed")
        # A commit needs the launcher's lease, which is renewed in place.
        with (
            _operation(f"failed to overwrite a file in {directory}"),
            os.fdopen(os.open(committed, os.O_WRONLY), "wb") as file,
        ):
            file.write(bytes(_PROBE_BYTES))
        with _operation(f"failed to read a file in {directory}"):
            committed.read_bytes()
        if needs_locks:
            with _operation(f"failed to lock a file in {directory}"), committed.open("ab") as held:
                lock(held.fileno())
        with _operation(f"failed to delete a file in {directory}"):
            committed.unlink()
    finally:
        shutil.rmtree(probe, ignore_errors=True)


@contextlib.contextmanager
def _operation(problem: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _classify(problem, error) from error


def _check_can_be_directory(path: Path) -> None:
    """Raise a fault unless `path` is a directory or does not exist."""
    try:
        kind = path.stat().st_mode
    except FileNotFoundError:
        if path.is_symlink():
            raise _LastingFault(
                f"{path} is a symbolic link to {path.readlink()}, which does not exist"
            ) from None
        return
    except OSError as error:
        raise _classify(f"{path} is not accessible", error) from error
    if not stat.S_ISDIR(kind):
        raise _LastingFault(f"{path} is not a directory")


def _classify(problem: str, error: OSError) -> _LastingFault | _TemporaryFault:
    """Return the fault to raise from `error`. Retries recognize an outage by that cause."""
    description = f"{problem} ({error.strerror or error})"
    if is_outage(error) or is_out_of_space(error):
        return _TemporaryFault(description)
    return _LastingFault(description)
