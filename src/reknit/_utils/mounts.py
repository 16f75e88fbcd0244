"""Finds the file system that holds a path."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import psutil

# The mount options of NFS, Lustre and SMB.
_LOCAL_LOCK_OPTIONS = {"nolock", "local_lock=all", "local_lock=flock", "localflock", "nobrl"}


def mount_of(directory: Path) -> tuple[Path, str] | tuple[None, None]:
    """Return the mount point and the type of a directory's file system, if they are known."""
    mount = _find(directory)
    return (Path(mount.mountpoint), mount.fstype) if mount else (None, None)


def caches_files_across_opens(directory: Path) -> bool:
    """Return whether NFS may show a file's old contents after another machine has closed it."""
    mount = _find(directory)
    return mount is not None and "nocto" in mount.opts.split(",")


def has_local_locks(directory: Path) -> bool:
    """Return whether a network file system hides the locks of other machines."""
    mount = _find(directory)
    return mount is not None and not _LOCAL_LOCK_OPTIONS.isdisjoint(mount.opts.split(","))


def _find(directory: Path) -> Any:
    path = directory.resolve()
    mounts = {Path(mount.mountpoint): mount for mount in psutil.disk_partitions(all=True)}
    return next((mounts[each] for each in (path, *path.parents) if each in mounts), None)
