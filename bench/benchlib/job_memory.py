"""Reads the host memory of a job's processes, including its snapshots."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

_STANDBY_OOM_SCORE = 1000


def memory_files(pid: int, prefix: str = "") -> Iterator[Path]:
    """Yield a process's descriptors of anonymous files whose names have a prefix."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # The process has closed the descriptor.
            if str(descriptor.readlink()).startswith(f"/memfd:{prefix}"):
                yield descriptor


def memory_of(pids: Iterable[int]) -> dict[str, int]:
    """Return the memory of a job without its standbys, and the memory of the standbys."""
    total = shared = standbys = 0
    files: dict[int, int] = {}
    for pid in pids:
        process = Path(f"/proc/{pid}")
        with contextlib.suppress(OSError, KeyError):  # The process has exited.
            lines = (process / "smaps_rollup").read_text().splitlines()[1:]
            sizes = {name: 1024 * int(size) for name, size, _ in map(str.split, lines)}
            total += sizes["Pss:"]
            shared += sizes["Pss_Shmem:"]
            if int((process / "oom_score_adj").read_text()) == _STANDBY_OOM_SCORE:
                standbys += sizes["Private_Clean:"] + sizes["Private_Dirty:"]
            for status in map(Path.stat, memory_files(pid)):
                files[status.st_ino] = 512 * status.st_blocks
    total += max(0, sum(files.values()) - shared)  # PSS omits snapshots that no process has mapped.
    return {"memory_mb": round((total - standbys) / 1e6), "standbys_mb": round(standbys / 1e6)}
