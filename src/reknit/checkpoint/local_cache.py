"""The local cache for checkpoints in an object store. Files are written here and then uploaded.

    <state directory>/copies/<address>/<job>/step-00000120-<id>/

The files of other nodes are downloaded on first use. Only the store decides what is committed.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from pathlib import Path

import xxhash

from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.config.home import Home

from .directory import list_manifests, write_manifest
from .lineage import Listed
from .manifest import MANIFEST, Manifest, parse_directory
from .storage import (
    LISTING_TIMEOUT,
    OUTAGE_HINT,
    RETRY_TIMEOUT,
    StoragePath,
    call_within,
    is_address,
    storage_path,
)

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
    """Like `list_manifests`, for a directory or the URL of an object store."""
    return list_manifests(storage_path(str(checkpoint_dir), timeout=timeout), job)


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


def mark_uploaded(address: str, manifest: Manifest) -> None:
    """Complete the copy of a committed checkpoint, if all its files are on this machine."""
    local = local_directory(address) / manifest.job / manifest.directory
    if all((local / stored.file).exists() for stored in manifest.files):
        write_manifest(local, manifest)


def prune_cache(job_directory: Path, keep: int) -> None:
    """Remove all but the `keep` most recently modified checkpoints of a job from the cache."""
    # Another worker on this node may delete the same directories concurrently.
    with contextlib.suppress(FileNotFoundError):
        paths = [
            path
            for path in job_directory.iterdir()
            if parse_directory(path.name) and not path.is_symlink()
        ]
        paths.sort(key=lambda path: (path.stat().st_mtime, path), reverse=True)
        for path in paths[keep:]:
            # Delete the manifest first, so that a partially deleted copy is never loaded.
            (path / MANIFEST).unlink(missing_ok=True)
            shutil.rmtree(path, ignore_errors=True)


def describe_location(listed: Listed) -> str:
    """Describe where a checkpoint is stored, for example as `disk` or `uploaded`."""
    path = listed.path
    if isinstance(path, Path):
        return "disk"
    copy = cached_directory(path) / MANIFEST
    return "uploaded and cached" if copy.exists() else "uploaded"
