"""How much memory this process can still take."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psutil

ROOT = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")
_NO_LIMIT = 1 << 62  # version 1 has a number for it


def free_memory(root: Path = ROOT, own: Path = OWN) -> int:
    """Return the bytes that are left: of the machine, or of a control group that this process is in if that is less."""
    return min([int(psutil.virtual_memory().available), *_left_in_groups(root, own)])


def _left_in_groups(root: Path, own: Path) -> Iterator[int]:
    """Yield what is left below each limit; files that are in memory are given back when it is needed elsewhere."""
    for folder, limit, used, files in _groups(root, own):
        try:
            most = int((folder / limit).read_text())
            if most >= _NO_LIMIT:
                continue
            lines = (folder / "memory.stat").read_text().splitlines()
            cached = next((int(line.split()[1]) for line in lines if line.startswith(f"{files} ")), 0)
            yield max(0, most - int((folder / used).read_text()) + cached)
        except (OSError, ValueError):
            continue  # no such controller here, or no limit (`max`)


def _groups(root: Path, own: Path) -> Iterator[tuple[Path, str, str, str]]:
    """Yield the folders of all control groups around this process, with the names of the files in them."""
    try:
        lines = own.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            top, names = root, ("memory.max", "memory.current", "inactive_file")
        elif "memory" in controllers.split(","):  # version 1
            top, names = root / "memory", ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
        else:
            continue
        below = Path(path.strip("/"))
        yield from ((top / group, *names) for group in (below, *below.parents))
