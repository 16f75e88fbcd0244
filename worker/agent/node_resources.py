"""What the node has left for its workers: memory, disk, processors. Told with each of the agent's heartbeats."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Collection
from pathlib import Path
from typing import TypedDict

from reknit.config.settings import usable_cores
from reknit.worker.process.memory import free_memory

from .procfs import resident_bytes

_PRESSURE = Path("/proc/pressure")


class Figures(TypedDict):
    """Fields of a node's heartbeat."""

    load: float
    memory_free: int
    disk_free: int
    pressure: dict[str, float]


class Disk:
    """How much is free on the disk of a folder.

    Looked up by a thread that nobody waits for: a file server that does not answer must not stop the heartbeats.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder or "."
        self._looking: threading.Thread | None = None
        self.free = 0  # bytes; 0: not known yet

    def look(self) -> None:
        """Find out anew, unless the last time has not ended."""
        if self._looking is None or not self._looking.is_alive():
            self._looking = threading.Thread(target=self._look, name="disk", daemon=True)
            self._looking.start()

    def _look(self) -> None:
        try:
            self.free = shutil.disk_usage(self._folder).free
        except OSError:
            self.free = 0


def figures(pids: Collection[int], disk: Disk, limit: int) -> Figures:
    """Look at the node now; `limit`: bytes that its workers may take together, 0 for any."""
    free = free_memory()
    if limit:
        free = min(free, max(limit - sum(map(resident_bytes, pids)), 1))  # 0 would say that nothing is known
    return Figures(load=os.getloadavg()[0], memory_free=free, disk_free=disk.free, pressure=pressure())


def room(threads: int) -> int:
    """Return how many workers the node is good for: one an accelerator, else one for each `threads` of its cores."""
    cards = sum(path.name[6:].isdecimal() for path in Path("/dev").glob("nvidia*"))
    return cards or max(1, usable_cores() // max(1, threads))


def pressure(folder: Path = _PRESSURE) -> dict[str, float]:
    """Return, for memory and io, the share of the last ten seconds in which all work stood still for want of it."""
    found: dict[str, float] = {}
    for what in ("memory", "io"):
        try:
            words = (folder / what).read_text().partition("full ")[2].split()
        except OSError:  # a kernel that does not say
            continue
        if words and words[0].startswith("avg10="):
            found[what] = float(words[0].removeprefix("avg10=")) / 100
    return found
