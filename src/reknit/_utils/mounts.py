"""Finds the file system that holds a path."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import psutil


def mount_of(directory: Path) -> tuple[Path, str] | tuple[None, None]:
    """Return the mount point and the type of a directory's file system, if they are known."""
    mount = _find(directory)
    return (Path(mount.mountpoint), mount.fstype) if mount else (None, None)


def caches_files_across_opens(directory: Path) -> bool:
    """Return whether NFS may show a file's old contents after another machine has closed it."""
    mount = _find(directory)
    return mount is not None and "nocto" in mount.opts.split(",")


def _find(directory: Path) -> Any:
    path = directory.resolve()
    mounts = {Path(mount.mountpoint): mount for mount in psutil.disk_partitions(all=True)}
    return next((mounts[each] for each in (path, *path.parents) if each in mounts), None)
