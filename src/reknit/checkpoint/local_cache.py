"""What a machine has of the checkpoints in an object store: files are written here first, and kept for a while.

    <home>/copies/<address>/<job>/step-00000120-<id>/
        …                 as in any folder of checkpoints; those that other nodes have written are here once it was used
        not-uploaded      all files are here, and the store does not have the checkpoint yet
    <home>/copies/<address>/<job>/newest      the highest number that was seen in the store

So a run whose store is away when all is lost goes on from what this machine has. What a store has is the truth; what
only one machine has counts on that machine alone, and only while the store has nothing of a later world of that run.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import msgspec
import xxhash

from reknit.config.home import Home
from reknit.runtime.atomic_file import DurableFile, make_directory
from reknit.runtime.errors import CheckpointError, StoreUnreachable

from .manifest import (
    MANIFEST,
    Listed,
    Manifest,
    StoredFile,
    age,
    check_file,
    hash_file,
    list_manifests,
    parse_directory,
    read_manifest,
    run_of,
    write_manifest,
)
from .object_store import PATIENCE, folder_at
from .storage import Folder, is_address

NOT_UPLOADED = "not-uploaded"
NEWEST = "newest"
PRIVATE = 0o700  # as a job's folder in the home
AT_ONCE = 4  # files on their way from or to a store at a time


def folder_here(checkpoint_dir: Path | str) -> Path:
    """Return where this machine writes checkpoints first: the folder itself, or one of its own for an address."""
    text = str(checkpoint_dir)
    if not is_address(text):
        return Path(text)
    text = text.rstrip("/")
    name = f"{re.sub(r'[^A-Za-z0-9.]+', '-', text)[:80]}-{xxhash.xxh3_64_hexdigest(text.encode())[:8]}"
    return Home.at(os.environ.get("REKNIT_HOME", "")).root / "copies" / name


def list_checkpoints(checkpoint_dir: Path | str, job: str, *, patience: float = PATIENCE) -> list[Listed]:
    """List a job's committed checkpoints wherever they lie, newest first; and those that only this machine has.

    Raises:
        CheckpointError: the folder cannot be read.
        StoreUnreachable: the object store cannot.
    """
    folder = folder_at(str(checkpoint_dir), patience=patience)
    listed = list_manifests(folder, job)
    if isinstance(folder, Path):
        return listed
    there = {item.path.name for item in listed}
    _saw(folder_here(checkpoint_dir) / job, max((one.manifest.number for one in listed if one.manifest), default=0))
    own = [item for item in list_manifests(folder_here(checkpoint_dir), job) if item.path.name not in there]
    return sorted([*listed, *(item for item in own if _counts(item, listed))], key=age)


def _counts(own: Listed, listed: list[Listed]) -> bool:
    """True for a checkpoint that the store has never had, if the run did not go on elsewhere without it."""
    if own.manifest is None or not (own.path / NOT_UPLOADED).exists():
        return False
    run, generation = own.manifest.run, own.manifest.generation
    later = (item.manifest for item in listed if item.manifest is not None)
    return not any(manifest.run == run and manifest.generation > generation for manifest in later)


def fetch(path: Folder) -> Path:
    """Return a checkpoint's directory on this machine, with all its files: those missing here are fetched and checked.

    Args:
        path: the checkpoint's directory, as `Listed.path` names it; one on disk is returned as it is.

    Raises:
        CheckpointError: names the first file that is missing or damaged in the store.
        StoreUnreachable: the store does not answer, or there is no room here.
    """
    if isinstance(path, Path):
        return path
    manifest = read_manifest(path)
    here = folder_here(str(path.parent.parent)) / path.parent.name / path.name
    try:
        make_directory(here, PRIVATE)
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(partial(_fetch_file, path, here), manifest.files))
        write_manifest(here, manifest)
        (here / NOT_UPLOADED).unlink(missing_ok=True)
    except OSError as error:
        raise StoreUnreachable(f"{path} cannot be fetched to {here}: {error.strerror or error}") from error
    return here


def _fetch_file(path: Folder, here: Path, stored: StoredFile) -> None:
    try:
        if hash_file(here / stored.file) == (stored.bytes, stored.hash):
            return
    except FileNotFoundError:
        pass
    try:
        data = (path / stored.file).read_bytes()
    except FileNotFoundError as error:
        raise CheckpointError(f"{path.name}/{stored.file} is not in {path.parent.parent}") from error
    check_file(path.name, stored, len(data), xxhash.xxh3_128_hexdigest(data))
    with DurableFile(here / stored.file) as file:
        file.write(data)


def note_whole(address: str, draft: Manifest) -> None:
    """All files of a checkpoint are on some disk, on their way to the store: if all are here, this machine has it.

    Then it can go on from it, should the store never get it.
    """
    here = folder_here(address) / draft.job / draft.directory
    if (here / MANIFEST).exists() or not _whole(here, draft):
        return
    (here / NOT_UPLOADED).touch()
    # newer than what the store had, by its generation and step; older than what it gets after that
    write_manifest(here, msgspec.structs.replace(draft, number=_seen(here.parent), created=time.time()))


def note_uploaded(address: str, manifest: Manifest) -> None:
    """The store has a checkpoint now: what this machine has of it is a copy like any other."""
    here = folder_here(address) / manifest.job / manifest.directory
    _saw(here.parent, manifest.number)
    if _whole(here, manifest):
        write_manifest(here, manifest)
        (here / NOT_UPLOADED).unlink(missing_ok=True)


def _saw(job: Path, number: int) -> None:
    """Remember the highest number in the store, for a time when it cannot be asked."""
    if number > _seen(job):
        with contextlib.suppress(OSError):
            make_directory(job, PRIVATE)
            with DurableFile(job / NEWEST) as file:
                file.write(str(number).encode())


def _seen(job: Path) -> int:
    try:
        return int((job / NEWEST).read_text())
    except (OSError, ValueError):
        return 0


def _whole(here: Path, manifest: Manifest) -> bool:
    try:
        return all((here / stored.file).stat().st_size == stored.bytes for stored in manifest.files)
    except FileNotFoundError:
        return False


def forget_older(job: Path, keep: int) -> None:
    """Remove all but the newest `keep` copies of a job's checkpoints from this machine.

    What the store never got stays until its own run has so many newer ones.
    """
    of_run: Counter[str] = Counter()
    with contextlib.suppress(FileNotFoundError):  # another worker of this node is at it
        found = [(path.stat().st_mtime, path) for path in job.iterdir() if parse_directory(path.name)]
        for place, (_, path) in enumerate(sorted(found, reverse=True)):
            run = run_of((parse_directory(path.name) or (0, ""))[1])
            of_run[run] += 1
            if place >= keep and (of_run[run] > keep or not (path / NOT_UPLOADED).exists()):
                (path / MANIFEST).unlink(missing_ok=True)  # first, so that no half of it counts
                shutil.rmtree(path, ignore_errors=True)


def where(listed: Listed) -> str:
    """Say where a checkpoint lies: `disk`, or of an address `uploaded`, `uploaded and here`, or `only here`."""
    path = listed.path
    if isinstance(path, Path):
        return "only here" if (path / NOT_UPLOADED).exists() else "disk"
    copy = folder_here(str(path.parent.parent)) / path.parent.name / path.name / MANIFEST
    return "uploaded and here" if copy.exists() else "uploaded"
