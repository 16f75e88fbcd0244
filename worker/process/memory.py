"""The memory of a node: how much is available, and the shared memory that holds snapshots of the state."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TypedDict

import msgspec
import psutil
import xxhash

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError

# ----------------------------------------------------------------------------------------------------- Available memory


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


# ------------------------------------------------------------------------------------------ Shared memory for snapshots
#     agent:   memory = NodeMemory()                  `memory.paths` are told to each worker of the node
#     worker:  file = MemoryFile(path)                see `memory_file`
#
#     file: one page that says what is there, written last · the flat state · what goes with it
#
# The memory is the kernel's, not a file system's: no size limit as under /dev/shm, and it is given back when the agent
# ends.


HEAD = mmap.ALLOCATIONGRANULARITY
"""Bytes before the state."""


class Sealed(msgspec.Struct, frozen=True, kw_only=True):
    """What a file holds."""

    run: str  # id of the run
    step: int  # steps committed in this state: the next step to run
    chain: int  # result chain after them
    generation: int  # in which the last of them was committed
    size: int  # bytes of the flat state
    rest: int  # bytes of what goes with it
    hash: bytes  # xxh3-128 of both


class Figures(TypedDict):
    """Fields of a node's heartbeat."""

    copied: int
    copied_bytes: int


class NodeMemory:
    """The agent's side: it makes the files, and need do nothing else for them than live."""

    def __init__(self) -> None:
        self._files: list[int] = []
        with contextlib.suppress(OSError):  # a system without: then there are no copies
            self._files = [os.memfd_create("reknit-snapshot") for _ in range(2)]

    @property
    def paths(self) -> tuple[str, ...]:
        """Where the workers of this node find them."""
        return tuple(f"/proc/{os.getpid()}/fd/{file}" for file in self._files)

    def figures(self) -> Figures:
        """Steps in the newest copy, -1 without one, and the memory that all take."""
        steps = [sealed.step for file in self._files if (sealed := sealed_in(file)) is not None]
        return Figures(
            copied=max(steps, default=-1), copied_bytes=sum(os.fstat(f).st_blocks for f in self._files) * 512
        )


def seal(file: int, sealed: Sealed | None) -> None:
    """Say what a file holds; None: nothing."""
    said = msgpack_codec.encode(sealed) if sealed is not None else b""
    os.pwrite(file, xxhash.xxh3_64_digest(said) + len(said).to_bytes(2) + said, 0)


def sealed_in(file: int) -> Sealed | None:
    """What a file holds, None if that is nothing."""
    head = os.pread(file, HEAD, 0)
    said = head[10 : 10 + int.from_bytes(head[8:10])]
    if said and xxhash.xxh3_64_digest(said) == head[:8]:
        with contextlib.suppress(WireError):
            return msgpack_codec.decode(said, Sealed)
    return None
