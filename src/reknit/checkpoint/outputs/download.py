"""Writes the files of a copy to a local directory."""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import tempfile
from pathlib import Path
from typing import BinaryIO

import xxhash

from .index import StoredOutput
from .store import OutputStore

TEMPORARY_PREFIX = ".reknit-download-"


def download_file(store: OutputStore, stored: StoredOutput, path: Path) -> None:
    """Create or replace a file atomically, unless another writer is faster."""
    before = _state(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_name(TEMPORARY_PREFIX + secrets.token_hex(8))
    try:
        with draft.open("xb") as file:
            store.download(stored, file)
            file.flush()
            os.fsync(file.fileno())
        os.utime(draft, ns=(stored.mtime_ns, stored.mtime_ns))
        if _state(path) == before:
            draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


def extend_file(store: OutputStore, stored: StoredOutput, path: Path, *, is_log: bool) -> None:
    """Make a file start with its stored version, without replacing the file.

    In a log, the lines that only the local file has follow, such as those of a new node's setup.
    Any other file with such lines stays unchanged.
    """
    with tempfile.TemporaryFile(dir=path.parent, prefix=TEMPORARY_PREFIX) as draft:
        store.download(stored, draft)
        draft.seek(0)
        with path.open("r+b") as file:
            # This disk may have an earlier or a later version of the same log.
            shared = 0
            while (line := file.readline()) and line == draft.readline(len(line)):
                shared = file.tell()
            if shared >= stored.size or not (is_log or _ends_with_line(file, shared)):
                return
            file.seek(shared)
            own = file.read()
            file.seek(shared)
            draft.seek(shared)
            shutil.copyfileobj(draft, file)
            file.write(own)


def _ends_with_line(file: BinaryIO, size: int) -> bool:
    """Return whether a file has this size, and ends with a complete line."""
    file.seek(max(size - 1, 0))
    return size > 0 and file.read(2) == b"\n"


def has_contents(path: Path, stored: StoredOutput) -> bool:
    """Return whether a local file is equal to a stored one."""
    if not path.is_file() or path.stat().st_size != stored.size:
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, xxhash.xxh3_128).hexdigest() == stored.digest


def _state(path: Path) -> int | None:
    try:
        return path.lstat().st_mtime_ns
    except FileNotFoundError:
        return None
