"""`reknit rm`, which deletes only reknit's own files, and keeps others such as exported models."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
from typer import Argument, Option

from reknit._utils import output
from reknit._utils.errors import (
    CheckpointError,
    ReknitError,
    StoreUnreachable,
    UnsupportedFormat,
    UsageError,
)
from reknit._utils.formatting import format_bytes, format_count
from reknit.bus.streams import check_stream_format
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import (
    CLAIMS_DIRECTORY,
    RUN_RECORDS,
    checkpoint_directories,
    delete,
    delete_uncommitted,
    delete_unused_base,
    has_manifest,
    read_changes,
    remove_directory,
)
from reknit.checkpoint.lineage import check_not_newer
from reknit.checkpoint.local_cache import list_checkpoints, local_directory
from reknit.checkpoint.manifest import BASE, MANIFEST, decode_manifest
from reknit.checkpoint.outputs.store import OutputStore
from reknit.checkpoint.storage import (
    StoragePath,
    call_within,
    children,
    is_address,
    is_real_directory,
    real_entries,
    storage_path,
)
from reknit.config.home import Home, JobDirectory
from reknit.deploy._nats_server_compat import stream_configs
from reknit.deploy.control_plane import DASHBOARD_PORT_FILE
from reknit.deploy.job_reader import local_job_directory
from reknit.events.subjects import valid_name
from reknit.launcher.term_lease import has_live_term
from reknit.security.dashboard_token import TOKEN_FILE

from .app import command, resolve_and_export_settings

_RECORD_DIRECTORIES = ("leases", "marks", "brokers", "incidents", "results", "inputs")
_STORES = ("broker", "broker-[0-9]*", "broker-before-*")
_STATE_FILES = (
    "unfinished-*",
    "secret",
    DASHBOARD_PORT_FILE,
    TOKEN_FILE,
    "endpoint.json",
    "run.json",
    "run.lock",
    "name.lock",
    "control.lock",
    "control-[0-9]*.lock",
)


@command()
def rm(
    names: Annotated[
        list[str], Argument(metavar="JOB", help="One or more jobs; see `reknit status --all`.")
    ],
    *,
    checkpoint_dir: Annotated[
        str | None,
        Option(metavar="DIR", help="The checkpoint directory of a job that ran on other machines."),
    ] = None,
    yes: Annotated[bool, Option("--yes", "-y", help="Skip the confirmation prompt.")] = False,
) -> None:
    """Delete the checkpoints, logs and outputs of finished jobs.

    The command refuses a job that is running, has a pinned checkpoint, or has data in the format of
    a later release. It keeps files that you have stored next to the checkpoints, and does not
    follow symbolic links.
    """
    settings = resolve_and_export_settings(checkpoint_dir=checkpoint_dir)
    home = settings.home
    # A directory from the environment may have another user's job of the same name.
    given = [str(storage_path(settings.checkpoint.checkpoint_dir))] if checkpoint_dir else []
    try:  # A refusal must precede the first deletion.
        jobs = {name: _find_job(home, valid_name(name, "job"), given) for name in names}
        for job, roots in jobs.values():
            _check_removable(job, roots)
    except ReknitError:
        if len(names) > 1:  # The error names only one job.
            output.note("no job was deleted")
        raise

    sizes = []
    for name, (job, roots) in jobs.items():
        for root in roots:
            if listed := list_checkpoints(root, name):
                output.note(f"{format_count(len(listed), 'checkpoint')} in {root}/{name}")
            for store in OutputStore.of_job(root, name)[:1]:
                output.note(f"the copy of the Trainer's output_dir, with its model, in {store}")
        output.note(f"logs and events in {job.path}")
        sizes.append(f"job {name} (size on disk: {format_size(size_on_disk(job))})")
    if not yes:
        typer.confirm(f"Delete {', '.join(sizes)}?", abort=True, err=True)
    for job, roots in jobs.values():
        _delete_job(job, roots)


def _find_job(home: Home, name: str, given: Sequence[str]) -> tuple[JobDirectory, list[str]]:
    """Return the directory of a job that is not running, and its checkpoint directories."""
    if any(children(storage_path(root) / name) for root in given):
        home.job(name).make()
    job = local_job_directory(home, name, strict=True)
    if job.is_in_use:
        raise _running_error(name)
    return job, sorted({*given, job.checkpoint_dir(), str(job.checkpoints), str(job.records)})


def _delete_job(job: JobDirectory, roots: Sequence[str]) -> None:
    name = job.name
    # The job may have started during the prompt. The lock keeps its broker from starting now.
    with job.lock_broker("rm") as has_lock:
        if not has_lock:
            raise UsageError(
                f"cannot delete job {name!r}: its event log is locked by {job.holder()}",
                hint="repeat the command when that process has exited",
            )
        _check_removable(job, roots)
        for root in roots:
            for store in OutputStore.of_job(root, name):
                store.delete()
            _delete_checkpoints(root, name)
        _delete_state(job)
    remove_directory(job.path)  # NFS keeps the lock file until it is closed.

    output.note(f"deleted job {name}")
    for path in (job.path, *(storage_path(root) / name for root in roots)):
        if path.exists():
            output.note(f"kept {path}, which has links or files that reknit does not recognize")


def _check_removable(job: JobDirectory, roots: Sequence[str]) -> None:
    # Data of a later release may be pinned or in use in ways that this release cannot see.
    job.check_formats()
    for config in stream_configs(job.store):
        check_stream_format(config, job.store)
    for root in roots:
        with contextlib.suppress(CheckpointError):  # A damaged record can be deleted.
            RunRecords.at(root, job.name).latest()
            read_changes(storage_path(root) / job.name)
        for store in OutputStore.of_job(root, job.name):
            with contextlib.suppress(CheckpointError):
                store.read()
        if has_live_term(root, job.name, output.note) or job.is_in_use:
            raise _running_error(job.name)
        listed = list_checkpoints(root, job.name)
        check_not_newer(listed)
        for checkpoint in listed:
            if checkpoint.pinned:
                raise UsageError(
                    f"cannot delete job {job.name!r}: it has a pinned checkpoint",
                    hint=f"run `reknit checkpoints unpin {checkpoint.path}` first",
                )


def _running_error(name: str) -> UsageError:
    return UsageError(
        f"cannot delete job {name!r}: it is running", hint=f"run `reknit stop --job {name}` first"
    )


def size_on_disk(job: JobDirectory) -> int | None:
    """Return the bytes in a job's directories, or None if the file system does not respond.

    For an object store, only the local cache counts.
    """
    checkpoint_dir = job.checkpoint_dir()

    def measure() -> int:
        sizes = {}  # The keys are paths, because one directory can contain the other.
        for root in (job.path, local_directory(checkpoint_dir) / job.name):
            for parent, _, names in os.walk(root.resolve()):
                for name in names:
                    path = Path(parent, name)
                    with contextlib.suppress(OSError):  # A running job deletes files.
                        sizes[path] = path.lstat().st_size
        return sum(sizes.values())

    try:
        return call_within(measure, checkpoint_dir)
    except StoreUnreachable:
        return None


def format_size(size: int | None) -> str:
    """Format a result of `size_on_disk`."""
    return "unknown" if size is None else format_bytes(size)


def _delete_checkpoints(checkpoint_dir: str, job: str) -> None:
    """Delete the checkpoints of all runs of a job, with their records and cached copies."""
    if is_address(checkpoint_dir):
        _delete_tree(local_directory(checkpoint_dir) / job)
    directory = storage_path(checkpoint_dir) / job
    if not is_real_directory(directory):
        return

    for path in filter(is_real_directory, checkpoint_directories(directory)):
        with contextlib.suppress(UnsupportedFormat):  # Its file names are unknown.
            if not has_manifest(path):
                delete_uncommitted(path)
            elif not _is_copy(path):
                delete(path)
    delete_unused_base(directory)
    remove_directory(directory / BASE)

    records = directory / RUN_RECORDS
    if is_real_directory(records):
        for parent in (records / name for name in _RECORD_DIRECTORIES):
            for path in real_entries(parent):
                path.unlink(missing_ok=True)
            remove_directory(parent)
    for parent in (records, directory / CLAIMS_DIRECTORY):
        for path in real_entries(parent):
            if path.name.partition(".")[0].isdecimal():
                path.unlink(missing_ok=True)
        remove_directory(parent)
    remove_directory(directory)


def _is_copy(path: StoragePath) -> bool:
    """Return whether the user has copied a checkpoint from another job, or to another name."""
    data = (path / MANIFEST).read_bytes()
    try:
        manifest = decode_manifest(data)
    except CheckpointError:
        return False
    return manifest.job != path.parent.name or manifest.directory != path.name


def _delete_state(job: JobDirectory) -> None:
    """Delete a job's event log, logs and other entries in the state directory."""
    stores = [store for pattern in _STORES for store in job.path.glob(pattern)]
    for directory in (*stores, job.logs, job.traces, job.path / "nodes"):
        _delete_tree(directory)
    for pattern in _STATE_FILES:
        for file in job.path.glob(pattern):
            file.unlink()
    remove_directory(job.checkpoints)
    remove_directory(job.records)


def _delete_tree(directory: Path) -> None:
    if is_real_directory(directory):
        shutil.rmtree(directory)
