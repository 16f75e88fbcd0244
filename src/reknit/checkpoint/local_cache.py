"""The local cache for checkpoints in an object store.

Files are written here first and then uploaded.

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
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import msgspec
import xxhash

from reknit._utils.atomic_file import DurableFile, make_directory
from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.config.home import Home

from .chunks import verify_file
from .listing import Listed, highest_number, list_manifests, readable_manifests, recency_key
from .manifest import MANIFEST, MIN_CHUNK_BYTES, Manifest, StoredFile, read_manifest, write_manifest
from .naming import generation_of, parse_directory, run_of
from .object_store import RETRY_TIMEOUT, ObjectPath, storage_path
from .storage import StoragePath, is_address

NOT_UPLOADED = "not-uploaded"
HIGHEST_NUMBER_FILE = "newest"
# The same permissions as a job's directory in the state directory.
CACHE_PERMISSIONS = 0o700
# Maximum number of concurrent uploads or downloads.
CONCURRENT_TRANSFERS = 4
# The size of a request. A chunk of the minimum size needs only one, with 1 MiB for its header.
_DOWNLOAD_BYTES = MIN_CHUNK_BYTES + 1024 * 1024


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
    """List a job's committed checkpoints, latest first, including those not yet uploaded.

    For an object store, this also records the highest checkpoint number in the cache.
    `commit_locally` needs it to order a new checkpoint without contacting the store.

    Raises:
        CheckpointError: If the directory cannot be read.
        StoreUnreachable: If the object store cannot be read.
    """
    root = storage_path(str(checkpoint_dir), timeout=timeout)
    listed = list_manifests(root, job)
    if isinstance(root, Path):
        return listed

    cache = local_directory(checkpoint_dir)
    _record_highest_number(cache / job, highest_number(listed))
    stored_names = {item.path.name for item in listed}
    local_only = [item for item in list_manifests(cache, job) if item.path.name not in stored_names]
    usable = [item for item in local_only if _is_usable_local(item, listed)]
    return sorted(listed + usable, key=recency_key)


def _is_usable_local(cached: Listed, listed: list[Listed]) -> bool:
    """Return whether a cached checkpoint was never uploaded and can still be used to resume.

    The checkpoint is obsolete if the same run has uploaded another checkpoint after a later
    membership change.
    """
    if cached.manifest is None or not (cached.path / NOT_UPLOADED).exists():
        return False
    run = cached.manifest.run
    generation = cached.manifest.generation
    stored = readable_manifests(listed)
    return not any(manifest.run == run and manifest.generation > generation for manifest in stored)


def fetch(path: StoragePath) -> Path:
    """Return a local directory with all files of a checkpoint, downloading any that are missing.

    Args:
        path: The checkpoint's directory, as in `Listed.path`. A local path is returned unchanged.

    Raises:
        CheckpointError: If a file in the store is missing or damaged.
        StoreUnreachable: If the store does not respond or the local cache cannot be written.
    """
    if isinstance(path, Path):
        return path
    manifest = read_manifest(path)
    with _downloading(path) as local:
        with ThreadPoolExecutor(CONCURRENT_TRANSFERS) as pool:
            list(pool.map(partial(_fetch_file, path, local), manifest.files))
        write_manifest(local, manifest)
        (local / NOT_UPLOADED).unlink(missing_ok=True)
    return local


def fetch_file(path: StoragePath, stored: StoredFile) -> Path:
    """Like `fetch`, but download only one file of a checkpoint, and return its local path."""
    if isinstance(path, Path):
        return path / stored.file
    with _downloading(path) as local:
        _fetch_file(path, local, stored)
    return local / stored.file


@contextlib.contextmanager
def _downloading(path: StoragePath) -> Iterator[Path]:
    """Yield a checkpoint's directory in the cache, and convert `OSError` to `StoreUnreachable`."""
    local = cached_directory(path)
    try:
        make_directory(local, CACHE_PERMISSIONS)
        yield local
    except OSError as error:
        raise StoreUnreachable(
            f"failed to download {path} to {local}: {error.strerror or error}"
        ) from error


def _fetch_file(path: StoragePath, local: Path, stored: StoredFile) -> None:
    """Download and verify a file, unless the cache has an intact copy."""
    with contextlib.suppress(CheckpointError):
        verify_file(local / stored.file, stored)
        return
    assert isinstance(path, ObjectPath)
    remote = path / stored.file
    with DurableFile(local / stored.file) as file:
        try:
            while data := remote.read_range(file.written, _DOWNLOAD_BYTES):
                file.write(data)
        except FileNotFoundError as error:
            raise CheckpointError(
                f"{path.name}/{stored.file} is missing from {path.parent.parent}"
            ) from error
        verify_file(file.temp, stored)


def commit_locally(address: str, draft: Manifest) -> None:
    """Commit a checkpoint in the local cache, if all its files are on this machine.

    This lets the run resume from the checkpoint even if the upload to the object store never
    completes.
    """
    local = local_directory(address) / draft.job / draft.directory
    if (local / MANIFEST).exists() or not _is_complete(local, draft):
        return
    (local / NOT_UPLOADED).touch()
    # Only the store assigns new numbers, so reuse its highest one. If that is 7, the generation
    # and the step break the tie with the store's checkpoint 7, and a future checkpoint 8 is newer.
    write_manifest(
        local,
        msgspec.structs.replace(draft, number=_recorded_number(local.parent), created=time.time()),
    )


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
    """Remove all but the `keep` most recently modified checkpoints of a job from the local cache.

    A checkpoint that was never uploaded is the only copy, so it is also kept in two further cases:

    * It is among the `keep` most recently modified checkpoints of its own run.
    * It is the *furthest* of its run: the complete checkpoint with the highest generation and step.
    """
    seen_by_run: Counter[str] = Counter()
    # Another worker on this node may delete the same directories concurrently.
    with contextlib.suppress(FileNotFoundError):
        cached = []
        for path in job_directory.iterdir():
            name = parse_directory(path.name)
            if name is not None:
                cached.append((path.stat().st_mtime, path, run_of(name.checkpoint)))

        # A recently modified directory may be an aborted save or the download of an old checkpoint.
        furthest = _furthest_by_run(job_directory)
        for position, (_modified_at, path, run) in enumerate(sorted(cached, reverse=True)):
            seen_by_run[run] += 1
            if position < keep:
                continue
            is_recent_in_run = seen_by_run[run] <= keep
            is_furthest = path == furthest.get(run)
            is_superseded = not (is_recent_in_run or is_furthest)
            if is_superseded or not (path / NOT_UPLOADED).exists():
                # Delete the manifest first, so that a partially deleted copy is never loaded.
                (path / MANIFEST).unlink(missing_ok=True)
                shutil.rmtree(path, ignore_errors=True)


def _furthest_by_run(job_directory: Path) -> dict[str, Path]:
    complete = []
    for path in job_directory.iterdir():
        name = parse_directory(path.name)
        if name is not None and (path / MANIFEST).exists():
            progress = (generation_of(name.checkpoint), name.step)
            complete.append((progress, run_of(name.checkpoint), path))
    return {run: path for _, run, path in sorted(complete)}  # The last entry of each run wins.


def describe_location(listed: Listed) -> str:
    """Describe where a checkpoint is stored, for example as `disk` or `local only`."""
    path = listed.path
    if isinstance(path, Path):
        return "local only" if (path / NOT_UPLOADED).exists() else "disk"
    copy = cached_directory(path) / MANIFEST
    return "uploaded and cached" if copy.exists() else "uploaded"
