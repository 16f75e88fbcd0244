"""The local cache for checkpoints in an object store. Files are written here and then uploaded.

    <state directory>/copies/<address>/<job>/
        newest              the highest checkpoint number seen in the store
        step-00000120-<id>/
            …               the files; those of other nodes are downloaded on first use
            not-uploaded    marks a complete checkpoint that is not in the store yet

The cache lets a run resume from a checkpoint that was never uploaded. The store is authoritative: a
local-only checkpoint is used only on this machine, and only if the store has no checkpoint from a
later generation of that run.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
from collections import Counter
from pathlib import Path

import xxhash
from msgspec.structs import replace

from reknit._utils.atomic_file import DurableFile, make_directory
from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.config.home import Home

from .directory import list_manifests, write_manifest
from .lineage import Listed, highest_number, readable_manifests, recency_key
from .manifest import MANIFEST, Manifest, generation_of, parse_directory, run_of
from .storage import (
    LISTING_TIMEOUT,
    OUTAGE_HINT,
    RETRY_TIMEOUT,
    StoragePath,
    call_within,
    is_address,
    storage_path,
)

NOT_UPLOADED = "not-uploaded"
HIGHEST_NUMBER_FILE = "newest"
# The same permissions as a job's directory in the state directory.
CACHE_PERMISSIONS = 0o700


def local_directory(checkpoint_dir: Path | str) -> Path:
    """Return the directory to write checkpoints to: `checkpoint_dir`, or the cache for a URL."""
    text = str(checkpoint_dir)
    if not is_address(text):
        return Path(text)
    text = text.rstrip("/")
    readable = re.sub(r"[^A-Za-z0-9.]+", "-", text)[:80]
    digest = xxhash.xxh3_64_hexdigest(text.encode())[:8]
    return Home.at(os.environ.get("REKNIT_HOME", "")).root / "copies" / f"{readable}-{digest}"


def cached_directory(path: StoragePath) -> Path:
    """Return the directory in the local cache for a checkpoint in an object store."""
    return local_directory(str(path.parent.parent)) / path.parent.name / path.name


def list_checkpoints(
    checkpoint_dir: Path | str, job: str, *, timeout: float = RETRY_TIMEOUT
) -> list[Listed]:
    """Like `list_manifests`, but include the checkpoints that were never uploaded."""
    root = storage_path(str(checkpoint_dir), timeout=timeout)
    listed = list_manifests(root, job)
    if isinstance(root, Path):
        return listed

    cache = local_directory(checkpoint_dir)
    _record_highest_number(cache / job, highest_number(listed))
    stored_names = {item.path.name for item in listed}
    stored = readable_manifests(listed)
    for item in list_manifests(cache, job):
        local = item.manifest
        if local and item.path.name not in stored_names and (item.path / NOT_UPLOADED).exists():
            generations = [manifest.generation for manifest in stored if manifest.run == local.run]
            if local.generation >= max(generations, default=0):
                listed.append(item)
    return sorted(listed, key=recency_key)


def list_within(
    checkpoint_dir: Path | str, job: str, timeout: float = LISTING_TIMEOUT
) -> list[Listed]:
    """Try `list_checkpoints` once, and raise `StoreUnreachable` if it fails or takes too long."""
    try:
        return call_within(
            lambda: list_checkpoints(checkpoint_dir, job, timeout=0.0), checkpoint_dir, timeout
        )
    except CheckpointError as error:
        raise StoreUnreachable(str(error), hint=OUTAGE_HINT) from error


def commit_locally(address: str, draft: Manifest) -> None:
    """Commit a checkpoint in the cache, if all its files are on this machine."""
    local = local_directory(address) / draft.job / draft.directory
    if not (local / MANIFEST).exists() and _is_complete(local, draft):
        (local / NOT_UPLOADED).touch()
        # Only the store assigns new numbers, so reuse its highest one. If that is 7, the generation
        # and the step break the tie with the store's checkpoint 7, and a future number 8 is newer.
        number = _recorded_number(local.parent)
        write_manifest(local, replace(draft, number=number, created=time.time()))


def mark_uploaded(address: str, manifest: Manifest) -> None:
    """Record that the object store has a checkpoint, so that its local files are only a copy."""
    local = local_directory(address) / manifest.job / manifest.directory
    _record_highest_number(local.parent, manifest.number)
    if _is_complete(local, manifest):
        write_manifest(local, manifest)
        (local / NOT_UPLOADED).unlink(missing_ok=True)


def _record_highest_number(job_directory: Path, number: int) -> None:
    """Save the store's highest checkpoint number, for use while the store is unreachable."""
    if number > _recorded_number(job_directory):
        with contextlib.suppress(OSError):
            make_directory(job_directory, CACHE_PERMISSIONS)
            with DurableFile(job_directory / HIGHEST_NUMBER_FILE) as file:
                file.write(str(number).encode())


def _recorded_number(job_directory: Path) -> int:
    try:
        return int((job_directory / HIGHEST_NUMBER_FILE).read_text())
    except (OSError, ValueError):
        return 0


def _is_complete(local: Path, manifest: Manifest) -> bool:
    try:
        return all(
            (local / stored.file).stat().st_size == stored.bytes for stored in manifest.files
        )
    except FileNotFoundError:
        return False


def prune_cache(job_directory: Path, keep: int) -> None:
    """Remove all but the `keep` most recently modified checkpoints of a job from the cache.

    One that was never uploaded is the only copy. It remains if it is among the `keep` most recently
    modified of its own run, or if it is the complete one in which that run has trained furthest.
    """
    # Another worker on this node may delete the same directories concurrently.
    with contextlib.suppress(FileNotFoundError):
        cached = []
        complete = []
        for path in job_directory.iterdir():
            if name := parse_directory(path.name):
                run = run_of(name.checkpoint)
                cached.append((path.stat().st_mtime, path, run))
                if (path / MANIFEST).exists():
                    complete.append((generation_of(name.checkpoint), name.step, path, run))
        # A recently modified directory may be an aborted save or the download of an old checkpoint.
        furthest = {run: path for *_, path, run in sorted(complete)}

        seen: Counter[str] = Counter()
        for _, path, run in sorted(cached, reverse=True):
            seen[run] += 1
            is_needed = seen[run] <= keep or path == furthest.get(run)
            if seen.total() > keep and not (is_needed and (path / NOT_UPLOADED).exists()):
                # Delete the manifest first, so that a partially deleted copy is never loaded.
                (path / MANIFEST).unlink(missing_ok=True)
                shutil.rmtree(path, ignore_errors=True)


def describe_location(listed: Listed) -> str:
    """Describe where a checkpoint is stored, for example as `disk` or `local only`."""
    path = listed.path
    if isinstance(path, Path):
        return "local only" if (path / NOT_UPLOADED).exists() else "disk"
    copy = cached_directory(path) / MANIFEST
    return "uploaded and cached" if copy.exists() else "uploaded"
