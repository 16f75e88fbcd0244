"""What the service does on disk or in an object store: manifests last, given-up and expendable checkpoints removed."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Collection
from pathlib import Path

import msgspec

from reknit.core.atomic_file import sync_directory
from reknit.core.checkpoint.commit_numbers_in_store import claim
from reknit.core.checkpoint.delete import delete, remove_directory, tidy
from reknit.core.checkpoint.manifest import (
    MANIFEST,
    PIN,
    Manifest,
    encode_manifest,
    list_manifests,
    parse_directory,
    read_manifest,
    write_manifest,
)
from reknit.core.checkpoint.object_store import ObjectPath
from reknit.core.checkpoint.retention import expendable
from reknit.core.checkpoint.storage_interface import Folder
from reknit.core.errors import CheckpointError


def commit(root: Folder, draft: Manifest) -> Manifest:
    """Write the manifest of a checkpoint whose files are durable; what exists already is returned as it is.

    A CheckpointError names a file that is not here with its size.
    """
    path = root / draft.job / draft.directory
    if (path / MANIFEST).exists():
        with contextlib.suppress(CheckpointError):  # a damaged one is written anew
            return _settled(path, read_manifest(path))
    _look_for(path, draft)
    numbers = [item.manifest.number for item in list_manifests(root, draft.job) if item.manifest is not None]
    manifest = msgspec.structs.replace(draft, number=max(numbers, default=0) + 1, created=time.time())
    if isinstance(path, ObjectPath):
        number = claim(path.parent, path.name, manifest.number)
        (path / MANIFEST).create(encode_manifest(msgspec.structs.replace(manifest, number=number)))
        return _settled(path, read_manifest(path))  # another service of the same job may have been faster
    assert isinstance(path, Path)
    try:
        write_manifest(path, manifest)
    except FileNotFoundError:
        manifest = read_manifest(path)  # another service of the same job was faster, and tidied
    return _settled(path, manifest)


def _look_for(path: Folder, draft: Manifest) -> None:
    """See that all files of a checkpoint are there; of a store that is one question, but for what it lists late."""
    listed: dict[str, Folder] = {}
    if not isinstance(path, Path):
        with contextlib.suppress(FileNotFoundError):
            listed = {file.name: file for file in path.iterdir()}
    for stored in draft.files:
        try:
            size = listed.get(stored.file, path / stored.file).stat().st_size
        except OSError as error:
            raise CheckpointError(
                f"{stored.file}, which {stored.worker} wrote, is not in {path} here: {error.strerror}",
                hint="all nodes and the checkpoint service must see the same checkpoint directory",
            ) from error
        if size != stored.bytes:
            raise CheckpointError(f"{path / stored.file} has {size} bytes, {stored.worker} wrote {stored.bytes}")


def _settled(path: Folder, manifest: Manifest) -> Manifest:
    """Make a manifest's name as durable as its bytes, and tidy up.

    Whoever made the file or a folder above it may have been killed before its name was. Only after this a checkpoint
    counts, and another one may go: else a power cut could leave neither. A store has what it has said to have.
    """
    if isinstance(path, Path):
        for directory in (path, path.parent, path.parent.parent):
            sync_directory(directory)
    tidy(path, {stored.file for stored in manifest.files})
    return manifest


@dataclasses.dataclass(frozen=True, slots=True)
class Swept:
    """What a sweep did and found."""

    deleted: tuple[tuple[str, str], ...] = ()  # (id, reason) of each committed checkpoint that was deleted
    # manifests of checkpoints that count as given up, but are complete: the service was killed between manifest and
    # announcement.
    found: tuple[Manifest, ...] = ()


def sweep(
    root: Folder,
    job: str,
    run: str,
    *,
    keep: int,
    given_up: Collection[str] = (),
    kept: Collection[str] = (),
    goal: str = "",
) -> Swept:
    """Remove what given-up checkpoints left behind, and what retention lets go.

    That is all but the `keep` newest of the run and the best by `goal`.

    `kept`: ids of committed checkpoints that the log does not call deleted; one without a manifest was being deleted
    when the service was killed, and that is finished.
    """
    try:
        directories = {parsed[1]: path for path in (root / job).iterdir() if (parsed := parse_directory(path.name))}
    except FileNotFoundError:
        return Swept()
    listed = list_manifests(root, job)
    whole = {parsed[1] for item in listed if (parsed := parse_directory(item.path.name))}
    for checkpoint in (directories.keys() - whole) & {*given_up, *kept}:
        tidy(directories[checkpoint], frozenset())
        remove_directory(directories[checkpoint])
    deleted = [(checkpoint, "its files are gone") for checkpoint in kept if checkpoint not in whole]
    going = expendable(listed, run=run, keep=keep, goal=goal)
    if going or given_up:
        for item in listed[:keep]:
            if item.manifest is not None and not item.problem:
                _settled(item.path, item.manifest)
    for path, manifest, reason in going:
        if (path / PIN).exists():  # since it was listed
            continue
        with contextlib.suppress(CheckpointError):  # another service of the same job was faster
            delete(path)
        deleted.append((manifest.checkpoint, reason))
    gone = {checkpoint for checkpoint, _ in deleted}
    own = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    found = tuple(m for m in own if m.checkpoint in given_up and m.checkpoint not in gone)
    return Swept(tuple(deleted), found)
