"""Measures a node's available memory."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

_CGROUP_ROOT = Path("/sys/fs/cgroup")
_CGROUP_FILE = Path("/proc/self/cgroup")
_NO_LIMIT = 1 << 62  # cgroup v1 represents "no limit" as a very large number.


class _Controller(NamedTuple):
    """The names that one version of cgroups uses for its memory statistics."""

    limit_file: str
    usage_file: str
    reclaimable_key: str  # The entry of `memory.stat` for the inactive page cache.


_V1 = _Controller("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
_V2 = _Controller("memory.max", "memory.current", "inactive_file")


class _Cgroup(NamedTuple):
    directory: Path
    controller: _Controller

    def limit_bytes(self) -> int:
        return int((self.directory / self.controller.limit_file).read_text())

    def used_bytes(self) -> int:
        return int((self.directory / self.controller.usage_file).read_text())

    def reclaimable_bytes(self) -> int:
        for line in (self.directory / "memory.stat").read_text().splitlines():
            key, _, value = line.partition(" ")
            if key == self.controller.reclaimable_key:
                return int(value)
        return 0


def free_memory(root: Path = _CGROUP_ROOT, cgroup_file: Path = _CGROUP_FILE) -> int:
    """Return the available bytes: the minimum over the machine and this process's cgroups."""
    return min([int(psutil.virtual_memory().available), *_available_in_cgroups(root, cgroup_file)])


def total_memory(root: Path = _CGROUP_ROOT, cgroup_file: Path = _CGROUP_FILE) -> int:
    """Return the bytes that this process may use: the minimum over the machine and its cgroups."""
    limits = [int(psutil.virtual_memory().total)]
    for group in _groups(root, cgroup_file):
        # The memory controller is missing, or the limit is `max`.
        with contextlib.suppress(OSError, ValueError):
            limits.append(group.limit_bytes())
    return min(limits)


def _available_in_cgroups(root: Path, cgroup_file: Path) -> Iterator[int]:
    """Yield the bytes available under each cgroup memory limit.

    Reclaimable page cache counts as available.
    """
    for group in _groups(root, cgroup_file):
        try:
            limit = group.limit_bytes()
            if limit < _NO_LIMIT:
                yield max(0, limit - group.used_bytes() + group.reclaimable_bytes())
        except (OSError, ValueError):
            continue  # The memory controller is missing, or the limit is `max`.


def _groups(root: Path, cgroup_file: Path) -> tuple[_Cgroup, ...]:
    """Return the memory cgroups that contain this process, directly or indirectly."""
    try:
        return _parse_groups(root, cgroup_file.read_text())
    except OSError:
        return ()


@functools.lru_cache(maxsize=1)  # The agent measures the memory every second.
def _parse_groups(root: Path, text: str) -> tuple[_Cgroup, ...]:
    groups: list[_Cgroup] = []
    for line in text.splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            mount = root
            controller = _V2
        elif "memory" in controllers.split(","):
            mount = root / "memory"
            controller = _V1
        else:
            continue
        leaf = Path(path.strip("/"))
        groups.extend(_Cgroup(mount / group, controller) for group in (leaf, *leaf.parents))
    return tuple(groups)
