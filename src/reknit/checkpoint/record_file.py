"""Atomically writes a small file that launchers on several machines may write at the same time."""

from __future__ import annotations

import secrets
from pathlib import Path

from reknit._utils.atomic_file import DurableFile, make_directory, sync_directory

from .object_store import ObjectPath
from .storage import StoragePath, exists


def write_record(
    path: StoragePath, data: bytes, *, overwrite: bool, require_links: bool = False
) -> None:
    """Write a file atomically. Without `overwrite`, an existing file is left unchanged.

    Some file systems, such as mounted buckets, have no hard links, so two simultaneous calls can
    both create the file. With `require_links`, such a file system causes an `OSError` instead.
    """
    if isinstance(path, ObjectPath):
        write = path.write_bytes if overwrite else path.create
        write(data)
        return
    assert isinstance(path, Path)
    make_directory(path.parent)
    # Launchers in different containers can have the same PID, so the temporary name must not depend
    # on it.
    draft = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    with DurableFile(draft) as file:
        file.write(data)
    if overwrite:
        draft.replace(path)
    else:
        _move_unless_exists(draft, path, require_links=require_links)
    sync_directory(path.parent)


def _move_unless_exists(source: Path, target: Path, *, require_links: bool) -> None:
    try:
        target.hardlink_to(source)
    except FileExistsError:
        pass
    except OSError:
        if require_links:
            raise
        if not exists(target):
            source.replace(target)
    finally:
        source.unlink(missing_ok=True)
