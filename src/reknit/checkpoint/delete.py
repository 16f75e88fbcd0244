"""A checkpoint leaves disk or store: files go one by one, by the names that a manifest gives or that workers write.

A directory that then still holds something else stays.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from reknit.runtime.atomic_file import TEMP_SUFFIX, sync_directory
from reknit.runtime.errors import CheckpointError

from .manifest import MANIFEST, PIN, is_checkpoint_file, read_manifest
from .storage import Folder


def delete(path: Folder) -> None:
    """Delete a committed checkpoint: the manifest first, so that no half of it counts; then what it named."""
    try:
        files = [stored.file for stored in read_manifest(path).files]
    except CheckpointError:
        if not (path / MANIFEST).exists():
            raise  # somebody else was faster
        files = []  # it is damaged: what is left is known by its names
    (path / MANIFEST).unlink(missing_ok=True)
    if isinstance(path, Path):
        sync_directory(path)
    for name in (*files, PIN):
        (path / name).unlink(missing_ok=True)
    tidy(path, frozenset())
    remove_directory(path)


def tidy(path: Folder, keep: set[str] | frozenset[str]) -> None:
    """Remove files of workers that are not in `keep`: half-written ones, and those written twice."""
    try:
        files = list(path.iterdir())
    except FileNotFoundError:
        return  # another service of the same job was faster
    for file in files:
        name = file.name
        stem = name.removeprefix(".").removesuffix(TEMP_SUFFIX).rpartition(".")[0]
        half = name.startswith(".") and name.endswith(TEMP_SUFFIX) and (is_checkpoint_file(stem) or stem == MANIFEST)
        if half or (is_checkpoint_file(name) and name not in keep):
            file.unlink(missing_ok=True)


def remove_directory(path: Folder) -> None:
    """Remove a checkpoint's directory if nothing is left in it."""
    if not isinstance(path, Path):
        return  # a folder in a store is gone with what was in it
    with contextlib.suppress(OSError):  # something else is in it: not ours to delete
        path.rmdir()
        sync_directory(path.parent)
