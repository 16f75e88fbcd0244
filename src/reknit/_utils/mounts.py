"""Finds the file system that holds a path."""

from __future__ import annotations

from pathlib import Path

import psutil


def mount_of(directory: Path) -> tuple[Path, str] | tuple[None, None]:
    """Return the mount point and the type of a directory's file system, if they are known."""
    path = directory.resolve()
    mounts = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    above = ((each, mounts[each]) for each in (path, *path.parents) if each in mounts)
    return next(above, (None, None))
