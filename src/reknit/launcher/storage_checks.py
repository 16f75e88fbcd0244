"""Checks the checkpoint location and the state and data directories by writing to them.

A *lasting* fault, such as a missing permission, needs a different setting. A full disk or an outage
is *temporary*. Every fault of an object store or of its local cache counts as lasting, because a
wrong endpoint looks like an outage.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
import tempfile
from pathlib import Path

from reknit._utils import output
from reknit._utils.atomic_file import make_directory, own_directory
from reknit._utils.errors import CheckpointError, ReknitError, StoreUnreachable, UsageError
from reknit._utils.file_locks import lock
from reknit._utils.mounts import mount_of
from reknit._utils.state_files import is_out_of_space
from reknit.checkpoint.local_cache import CACHE_PERMISSIONS, local_directory
from reknit.checkpoint.storage import (
    CHECKPOINT_DIR_HINT,
    ObjectPath,
    call_with_retries,
    call_within,
    creates_exclusively,
    is_address,
    is_outage,
    storage_path,
)
from reknit.config.home import Home, JobDirectory

HOME_HINT = "set REKNIT_HOME to a writable directory that supports file locks and renaming"
_PROBE_DATA = bytes(4096)
_STORE_TIMEOUT = 5.0
_LASTING_DEFAULT = "reknit-checkpoints"
_VOLATILE_FILE_SYSTEMS = ("tmpfs", "ramfs", "overlay", "fuse.fuse-overlayfs")


class _Fault(CheckpointError):
    """A directory is unusable. Retries recognize an outage by the exception's cause."""


class _TemporaryFault(_Fault):
    """A directory is full, or its file system has an outage."""


def check_checkpoint_dir(location: Path | str, job: str) -> None:
    """Raise `UsageError` if the location has a lasting fault.

    A temporary fault passes, because a run that is training or can resume from memory may need
    this node.
    """
    with contextlib.suppress(StoreUnreachable):
        if fault := probe_lasting_fault(location, job):
            raise UsageError(f"cannot write checkpoints to {location}: {fault}", hint=fault.hint)


def default_checkpoint_fault(directory: JobDirectory) -> str:
    """Return why a job without `--checkpoint-dir` cannot save, or an empty string if it can."""
    if Home(directory.home).is_fallback:
        return f"cannot write checkpoints to the temporary state directory {directory.home}"
    try:
        check_checkpoint_dir(directory.checkpoints, directory.name)
    except UsageError as error:
        return str(error)
    return ""


def describe_volatility(directory: Path) -> str:
    """Return why checkpoints would vanish from a directory, or an empty string if it lasts."""
    _, file_system = mount_of(directory)
    if file_system not in _VOLATILE_FILE_SYSTEMS:
        return ""
    return f"the checkpoints in {directory} will not outlive this container or a reboot"


def lasting_default(job: str) -> Path | None:
    """Return a checkpoint directory in the working directory, if that lasts and is writable."""
    directory = Path.cwd() / _LASTING_DEFAULT
    if describe_volatility(directory) or probe_directory(directory, job):
        return None
    return directory


def is_temporary(directory: Path) -> bool:
    """Return whether a path is in the system's temporary directory, and not on a mount below it."""
    root = Path(tempfile.gettempdir()).resolve()
    return directory.resolve().is_relative_to(root) and mount_of(directory) == mount_of(root)


def wait_for_checkpoint_dir(location: str, job: str) -> None:
    """Wait for the end of an outage, and raise `UsageError` for any other fault."""
    if not location or is_address(location):
        return
    try:
        call_with_retries(lambda: _probe(Path(location), job), location)
    except _Fault as fault:
        hint = CHECKPOINT_DIR_HINT
        if isinstance(fault, _TemporaryFault):
            hint = "free some space, or set --checkpoint-dir to another directory"
        raise UsageError(f"cannot write checkpoints to {location}: {fault}", hint=hint) from None


def probe_lasting_fault(location: Path | str, job: str) -> ReknitError | None:
    """Return a location's lasting fault, and raise `StoreUnreachable` for a temporary one."""
    if is_address(str(location)):
        return _probe_object_store(str(location), job)
    try:
        call_within(lambda: _probe(Path(location), job), location)
    except _TemporaryFault as fault:
        raise StoreUnreachable(str(fault)) from fault
    except _Fault as fault:
        return UsageError(str(fault), hint=CHECKPOINT_DIR_HINT)
    return None


def can_decide_races(location: str, job: str) -> bool:
    """Return False if several nodes could each create the same file in a checkpoint directory.

    Other checks report a directory that is unusable or unavailable.
    """
    root = storage_path(location, timeout=_STORE_TIMEOUT)
    name = f".probe-{secrets.token_hex(8)}"
    probe = root / job / name if is_address(location) else root / name
    try:
        return call_within(lambda: creates_exclusively(probe), location)
    except (ReknitError, OSError):
        return True


def probe_home(home: Home) -> str | None:
    """Create the state directory, and return its lasting fault, if it has one."""
    try:
        # In `jobs`, another command would mistake the probe's directory for a job.
        _probe(home.root, ".", 0o700, needs_locks=True)
    except _TemporaryFault:
        return None  # A fallback would hide the existing jobs, which will be usable again.
    except _Fault as fault:
        return str(fault)
    jobs = home.root / "jobs"
    return f"{jobs} is not writable" if jobs.exists() and not os.access(jobs, os.W_OK) else None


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


def check_data_dir(directory: str) -> None:
    """Raise `UsageError` unless the data cache can use this local directory."""
    if fault := probe_directory(Path(directory).absolute(), "."):
        raise UsageError(
            f"cannot cache data in {directory}: {fault}",
            hint="set --data-dir to a local directory, or omit the flag to use the default "
            "location",
        )


def probe_directory(location: Path, subdirectory: str, mode: int = 0o777) -> str | None:
    """Create `location`, and return why its subdirectory is not writable now, or None if it is."""
    try:
        _probe(location, subdirectory, mode)
    except _Fault as fault:
        return str(fault)
    return None


def _probe_object_store(location: str, job: str) -> ReknitError | None:
    probe = ObjectPath.at(location, _STORE_TIMEOUT) / job / f"probe-{secrets.token_hex(4)}"
    try:
        probe.write_bytes(b"")
        probe.read_bytes()
        probe.unlink()
        with contextlib.suppress(FileNotFoundError):  # The prefix is still empty.
            list(probe.parent.iterdir())
    except StoreUnreachable as error:
        return error
    problem = probe_directory(local_directory(location), job, CACHE_PERMISSIONS)
    return UsageError(problem, hint=HOME_HINT) if problem else None


def _probe(root: Path, subdirectory: str, mode: int = 0o777, *, needs_locks: bool = False) -> None:
    """Create `root`, and perform the file operations of a commit, or raise `_Fault`."""
    target = root / subdirectory
    probe = None
    try:
        for path in (*reversed(target.parents), target):
            problem = f"{path} is not accessible"  # Describes a failure of the next operation.
            _check_can_be_directory(path)
        problem = "the directory cannot be created"
        make_directory(root, mode)
        # `Path.is_dir` may raise an error during an outage.
        directory = target if os.path.isdir(target) else root  # noqa: PTH112
        problem = f"{directory} cannot be listed"
        os.scandir(directory).close()

        problem = f"{directory} is not writable"
        probe = directory / f".probe-{secrets.token_hex(8)}"
        make_directory(probe)
        with (probe / "draft").open("wb") as file:
            file.write(_PROBE_DATA)
            file.flush()
            os.fsync(file.fileno())
        problem = f"failed to rename a file in {directory}"
        committed = (probe / "draft").rename(probe / "committed")
        problem = f"failed to overwrite a file in {directory}"  # A lease is renewed in place.
        with os.fdopen(os.open(committed, os.O_WRONLY), "wb") as file:
            file.write(_PROBE_DATA)
        problem = f"failed to read a file in {directory}"
        committed.read_bytes()
        if needs_locks:
            problem = f"failed to lock a file in {directory}"
            with committed.open("ab") as file:
                lock(file.fileno())
        problem = f"failed to delete a file in {directory}"
        committed.unlink()
    except OSError as error:
        fault = _TemporaryFault if is_outage(error) or is_out_of_space(error) else _Fault
        raise fault(f"{problem} ({error.strerror or error})") from error
    finally:
        if probe is not None:
            shutil.rmtree(probe, ignore_errors=True)


def _check_can_be_directory(path: Path) -> None:
    try:
        if not stat.S_ISDIR(path.stat().st_mode):
            raise _Fault(f"{path} is not a directory")
    except FileNotFoundError:
        if path.is_symlink():
            target = path.readlink()
            raise _Fault(f"{path} is a symbolic link to {target}, which does not exist") from None
