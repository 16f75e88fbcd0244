"""Measures the files on a machine's disk and in the checkpoint directory.

Each file belongs to a *place*, whose number of files and size must level off. There are two
exceptions:

* A log grows until it is rotated, so only what exceeds the limits of the rotation counts.
* The *history* gains entries with each restart or checkpoint, and no retention shortens it while
  the job runs. It consists of the event log, the traces of each process, the directory of each
  attempt, which torchrun keeps too, and the commit order and terms of the checkpoints.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath

from reknit.bus.streams import EVENT_LOG, LEDGER
from reknit.checkpoint.directory import CLAIMS_DIRECTORY, RUN_RECORDS
from reknit.deploy.broker_storage import SERVER_LOG

MAX_LOG_BYTES = 16 << 20  # The limit for a rank's output is higher, but the scripts print nothing.
_BLOCK_BYTES = 4096

HISTORY = "history"
LOGS = "logs"
STATE = "state directory"
TEMPORARY = "temporary directory"
CHECKPOINT_CACHE = "checkpoint cache"

File = tuple[PurePath, int]
"""A relative path and a size in bytes. A directory has the size 0."""


@dataclasses.dataclass
class Usage:
    """The number of files and directories in a place, and their size in bytes."""

    files: int = 0
    size: int = 0

    def add(self, size: int) -> None:
        self.files += 1
        self.size += size


def walk(root: Path) -> Iterator[File]:
    """Yield the files and directories below `root`, while other processes change them."""
    for parent, directories, names in os.walk(root):
        for name in (*directories, *names):
            path = Path(parent, name)
            with contextlib.suppress(OSError):
                status = path.lstat()
                yield path.relative_to(root), status.st_size if stat.S_ISREG(status.st_mode) else 0


def anonymous_memory(pids: Iterable[int]) -> Usage:
    """Return the usage of the files in memory that processes have open, such as snapshots."""
    sizes = {}
    for pid in pids:
        with contextlib.suppress(OSError):
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with contextlib.suppress(OSError):
                    if str(link.readlink()).startswith("/memfd:"):
                        status = link.stat()
                        sizes[status.st_ino] = status.st_size
    return Usage(len(sizes), sum(sizes.values()))


def disk_usage(files: Iterable[File]) -> dict[str, Usage]:
    """Return the usage of each place on the disk of a `Machine`."""
    usage = {place: Usage() for place in (STATE, TEMPORARY, CHECKPOINT_CACHE, LOGS, HISTORY)}
    for path, size in files:
        place = _place(path)
        if place == LOGS:
            usage[LOGS].files += path.suffix != ".1"  # Rotation keeps one predecessor.
            usage[LOGS].size += max(0, size - MAX_LOG_BYTES)
        elif place == HISTORY:
            usage[HISTORY].add(max(size, _BLOCK_BYTES))  # Empty files must not be free.
        elif place:
            usage[place].add(size)
    return usage


def checkpoint_usage(files: Iterable[File]) -> tuple[Usage, Usage]:
    """Return the usage of the checkpoints in a checkpoint directory, and that of its history."""
    checkpoints, history = Usage(), Usage()
    for path, size in files:
        if {CLAIMS_DIRECTORY, RUN_RECORDS}.intersection(path.parts):
            history.add(max(size, _BLOCK_BYTES))
        else:
            checkpoints.add(size)
    return checkpoints, history


def _place(path: PurePath) -> str | None:
    def is_below(*prefixes: str) -> bool:
        return any(part.startswith(prefixes) for part in path.parts)

    if is_below(LEDGER.prefix):
        return None  # It gains a record with each step of a ring, up to the broker's limit.
    if path.name == "reserve":
        return None  # A broker deletes this file when its disk is full, and restores it later.
    is_event_log = is_below(f"{EVENT_LOG.prefix}-") and is_below("msgs")
    if is_event_log or is_below("traces", "attempt_"):
        return HISTORY
    if is_below("logs", SERVER_LOG):
        return LOGS
    if is_below("copies"):
        return CHECKPOINT_CACHE
    # The remaining files belong to a separate broker or to a fault.
    return {"home": STATE, "tmp": TEMPORARY}.get(path.parts[0])
