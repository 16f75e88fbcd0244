"""Measures and deletes the files of a job.

Only reknit's own files are deleted. A user's files, such as an exported model, are kept.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from pathlib import Path

from reknit._utils.errors import StoreUnreachable, UnsupportedFormat
from reknit._utils.formatting import format_bytes
from reknit.checkpoint.directory import (
    CLAIMS_DIRECTORY,
    RUN_RECORDS,
    delete,
    delete_uncommitted,
    delete_unused_base,
    has_manifest,
    remove_directory,
)
from reknit.checkpoint.local_cache import local_directory
from reknit.checkpoint.manifest import BASE, parse_directory
from reknit.checkpoint.storage import StoragePath, call_within, is_address, storage_path
from reknit.config.home import JobDirectory
from reknit.deploy.control_plane import DASHBOARD_PORT_FILE
from reknit.security.dashboard_token import TOKEN_FILE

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


def delete_checkpoints(checkpoint_dir: str, job: str) -> None:
    """Delete the checkpoints of all runs of a job, with their records and cached copies."""
    directory = storage_path(checkpoint_dir) / job
    for path in _entries(directory):
        if parse_directory(path.name) and _is_real_directory(path):
            if has_manifest(path):
                with contextlib.suppress(UnsupportedFormat):  # Its file names are unknown.
                    delete(path)
            else:
                delete_uncommitted(path)

    delete_unused_base(directory)
    remove_directory(directory / BASE)
    if _is_real_directory(directory):
        records = directory / RUN_RECORDS
        for parent in (records / "leases", records / "marks"):
            for path in _entries(parent):
                path.unlink(missing_ok=True)
            remove_directory(parent)
        for parent in (records, directory / CLAIMS_DIRECTORY):
            for path in _entries(parent):
                if path.name.partition(".")[0].isdecimal():
                    path.unlink(missing_ok=True)
            remove_directory(parent)
        remove_directory(directory)
    if is_address(checkpoint_dir):
        _delete_tree(local_directory(checkpoint_dir) / job)


def delete_state(job: JobDirectory) -> None:
    """Delete a job's event log, logs and other entries in the state directory."""
    for directory in (job.store, job.logs, job.traces, job.path / "nodes"):
        _delete_tree(directory)
    for pattern in _STATE_FILES:
        for file in job.path.glob(pattern):
            file.unlink()
    remove_directory(job.checkpoints)
    remove_directory(job.records)


def _delete_tree(directory: Path) -> None:
    if _is_real_directory(directory):
        shutil.rmtree(directory)


def _is_real_directory(path: StoragePath) -> bool:
    """Return False for a file, and for a symbolic link, which may lead to another job."""
    return not isinstance(path, Path) or (path.is_dir() and not path.is_symlink())


def _entries(directory: StoragePath) -> list[StoragePath]:
    try:
        return list(directory.iterdir()) if _is_real_directory(directory) else []
    except FileNotFoundError:
        return []
