"""Measures a node's available memory."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from pathlib import Path

import psutil

ROOT = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")
_NO_LIMIT = 1 << 62  # cgroup v1 represents "no limit" as a very large number.


def free_memory(root: Path = ROOT, own: Path = OWN) -> int:
    """Return the available memory in bytes: the minimum over the machine and this process's cgroups."""
    return min([int(psutil.virtual_memory().available), *_available_in_cgroups(root, own)])


def total_memory(root: Path = ROOT, own: Path = OWN) -> int:
    """Return the memory in bytes that this process may use: the minimum over the machine and its cgroups."""
    limits = [int(psutil.virtual_memory().total)]
    for directory, limit, _, _ in _groups(root, own):
        # The memory controller is missing, or the limit is `max`.
        with contextlib.suppress(OSError, ValueError):
            limits.append(int((directory / limit).read_text()))
    return min(limits)


def _available_in_cgroups(root: Path, own: Path) -> Iterator[int]:
    """Yield the bytes available under each cgroup memory limit.

    Reclaimable page cache counts as available.
    """
    for directory, limit, used, files in _groups(root, own):
        try:
            max_bytes = int((directory / limit).read_text())
            if max_bytes >= _NO_LIMIT:
                continue
            lines = (directory / "memory.stat").read_text().splitlines()
            cached = next(
                (int(line.split()[1]) for line in lines if line.startswith(f"{files} ")), 0
            )
            yield max(0, max_bytes - int((directory / used).read_text()) + cached)
        except (OSError, ValueError):
            continue  # The memory controller is missing, or the limit is `max`.


def _groups(root: Path, own: Path) -> tuple[tuple[Path, str, str, str], ...]:
    """Return the directory of each cgroup that contains this process, with the names of its memory statistics."""
    try:
        return _parse_groups(root, own.read_text())
    except OSError:
        return ()


@functools.lru_cache(maxsize=1)  # The agent measures the memory every second.
def _parse_groups(root: Path, text: str) -> tuple[tuple[Path, str, str, str], ...]:
    groups: list[tuple[Path, str, str, str]] = []
    for line in text.splitlines():
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            top = root
            names = ("memory.max", "memory.current", "inactive_file")
        elif "memory" in controllers.split(","):  # cgroup v1
            top = root / "memory"
            names = ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
        else:
            continue
        below = Path(path.strip("/"))
        groups.extend((top / group, *names) for group in (below, *below.parents))
    return tuple(groups)
