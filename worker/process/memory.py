"""Measures a node's available memory, and counts the processes that a lack of it has killed."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import psutil

from reknit._utils import procfs

_CGROUP_ROOT = Path("/sys/fs/cgroup")
_CGROUP_FILE = Path("/proc/self/cgroup")
_NO_LIMIT = 1 << 62  # cgroup v1 represents "no limit" as a very large number.


class _Controller(NamedTuple):
    """The names that one version of cgroups uses for its memory statistics."""

    limit_file: str
    usage_file: str
    reclaimable_key: str  # The entry of `memory.stat` for the inactive page cache.
    events_file: str


_V1 = _Controller(
    "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file", "memory.oom_control"
)
_V2 = _Controller("memory.max", "memory.current", "inactive_file", "memory.events")


class OomKills(NamedTuple):
    """The number of processes that the OOM killer has killed so far, or 0 if that is unknown."""

    cgroup: int  # In the cgroup of this process.
    machine: int


def free_memory() -> int:
    """Return the available bytes: the minimum over the machine and this process's cgroups."""
    free = int(psutil.virtual_memory().available)
    for directory, names, limit in _limits():
        with contextlib.suppress(OSError, ValueError):
            used = int((directory / names.usage_file).read_text())
            words = (directory / "memory.stat").read_text().split()
            statistics = dict(zip(words[::2], words[1::2], strict=True))
            reclaimable = int(statistics.get(names.reclaimable_key, 0))
            free = min(free, max(0, limit - used + reclaimable))
    return free


def total_memory() -> int:
    """Return the bytes that this process may use: the minimum over the machine and its cgroups."""
    limits = [limit for _, _, limit in _limits()]
    return min([int(psutil.virtual_memory().total), *limits])


def oom_kills() -> OomKills:
    """Return the counters of the OOM killer."""

    def count(file: str | Path) -> int:
        return int(procfs.word_after(procfs.read(file), "\noom_kill "))

    # The first group is that of this process. If version 1 controls the memory, it is listed first.
    own = _parse_groups(_CGROUP_ROOT, procfs.read(_CGROUP_FILE))[:1]
    in_cgroup = sum(count(directory / names.events_file) for directory, names in own)
    return OomKills(in_cgroup, count("/proc/vmstat"))


def _limits() -> Iterator[tuple[Path, _Controller, int]]:
    """Yield the cgroups that limit this process's memory, directly or indirectly."""
    for directory, names in _parse_groups(_CGROUP_ROOT, procfs.read(_CGROUP_FILE)):
        # The memory controller may be missing, or the limit may be `max`.
        with contextlib.suppress(OSError, ValueError):
            if (limit := int((directory / names.limit_file).read_text())) < _NO_LIMIT:
                yield directory, names, limit


@functools.lru_cache(maxsize=1)  # The agent measures the memory every second.
def _parse_groups(root: Path, text: str) -> list[tuple[Path, _Controller]]:
    groups = []
    for line in text.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount = root
            controller = _V2
        elif "memory" in controllers.split(","):
            mount = root / "memory"
            controller = _V1
        else:
            continue
        leaf = Path(path.strip("/"))
        groups += [(mount / group, controller) for group in (leaf, *leaf.parents)]
    return groups
