"""Commits a checkpoint by writing its manifest. The checkpoint service and workers that save without it use this."""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

import msgspec

from reknit.runtime.atomic_file import sync_directory
from reknit.runtime.errors import CheckpointError

from .delete import tidy
from .manifest import (
    MANIFEST,
    Manifest,
    encode_manifest,
    is_offline_checkpoint,
    list_manifests,
    read_manifest,
    write_manifest,
)
from .object_store import ObjectPath
from .storage import Folder, claim


def commit(root: Folder, draft: Manifest) -> Manifest:
    """Write the manifest of a checkpoint whose files are durable; what exists already is returned as it is.

    A CheckpointError names a file that is not here with its size.
    """
    path = root / draft.job / draft.directory
    if (path / MANIFEST).exists():
        with contextlib.suppress(CheckpointError):  # a damaged one is written anew
            return make_durable(path, read_manifest(path))
    _look_for(path, draft)
    committed = [item.manifest for item in list_manifests(root, draft.job) if item.manifest is not None]
    _check_order(draft, committed)
    number = max((other.number for other in committed), default=0) + 1
    manifest = msgspec.structs.replace(draft, number=number, created=time.time())
    if isinstance(path, ObjectPath):
        number = claim(path.parent, path.name, manifest.number)
        (path / MANIFEST).create(encode_manifest(msgspec.structs.replace(manifest, number=number)))
        return make_durable(path, read_manifest(path))  # another service of the same job may have been faster
    assert isinstance(path, Path)
    try:
        write_manifest(path, manifest)
    except FileNotFoundError:
        manifest = read_manifest(path)  # another service of the same job was faster, and tidied
    return make_durable(path, manifest)


def _check_order(draft: Manifest, committed: list[Manifest]) -> None:
    """Reject a checkpoint that was overtaken during a broker outage, because the last commit counts as the latest."""
    for other in committed:
        offline = is_offline_checkpoint(draft.checkpoint) or is_offline_checkpoint(other.checkpoint)
        if offline and other.run == draft.run and (other.generation, other.step) > (draft.generation, draft.step):
            raise CheckpointError(
                f"the checkpoint of step {draft.step} was delayed by a broker outage and is no longer needed, "
                f"because step {other.step} is already saved"
            )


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


def make_durable(path: Folder, manifest: Manifest) -> Manifest:
    """Make a manifest's name as durable as its bytes, and tidy up.

    Whoever made the file or a folder above it may have been killed before its name was. Only after this a checkpoint
    counts, and another one may go: else a power cut could leave neither. A store has what it has said to have.
    """
    if isinstance(path, Path):
        for directory in (path, path.parent, path.parent.parent):
            sync_directory(directory)
    tidy(path, {stored.file for stored in manifest.files})
    return manifest
