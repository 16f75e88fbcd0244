"""Measures a node's available memory, and manages the shared memory for snapshots of the training state."""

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

from reknit.runtime import memfd, msgpack_codec
from reknit.runtime.errors import WireError

# ----------------------------------------------------------------------------------------------------- Available memory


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
        with contextlib.suppress(OSError, ValueError):  # The memory controller is missing, or the limit is `max`.
            limits.append(int((directory / limit).read_text()))
    return min(limits)


def largest_resident_state(total: int, setting_mib: int = 0) -> int:
    """Return the size in bytes of the largest training state of which a node keeps copies between checkpoints.

    A node keeps three copies: two in-memory snapshots, and at most one more in its workers' checkpoint buffers.

    Args:
        total: The node's memory in bytes. The copies may use a tenth of it.
        setting_mib: The value of ``--snapshot-memory``, which replaces that tenth unless it is 0.
    """
    return (setting_mib * 2**20 or total // 10) // 3


def _available_in_cgroups(root: Path, own: Path) -> Iterator[int]:
    """Yield the bytes available under each cgroup memory limit. Reclaimable page cache counts as available."""
    for directory, limit, used, files in _groups(root, own):
        try:
            max_bytes = int((directory / limit).read_text())
            if max_bytes >= _NO_LIMIT:
                continue
            lines = (directory / "memory.stat").read_text().splitlines()
            cached = next((int(line.split()[1]) for line in lines if line.startswith(f"{files} ")), 0)
            yield max(0, max_bytes - int((directory / used).read_text()) + cached)
        except (OSError, ValueError):
            continue  # The memory controller is missing, or the limit is `max`.


def _groups(root: Path, own: Path) -> Iterator[tuple[Path, str, str, str]]:
    """Yield the directory of each cgroup that contains this process, with the names of its memory statistics."""
    try:
        lines = own.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        number, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if number == "0" and not controllers:
            top, names = root, ("memory.max", "memory.current", "inactive_file")
        elif "memory" in controllers.split(","):  # cgroup v1
            top, names = root / "memory", ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file")
        else:
            continue
        below = Path(path.strip("/"))
        yield from ((top / group, *names) for group in (below, *below.parents))


# ------------------------------------------------------------------------------------------ Shared memory for snapshots
#     agent:   memory = NodeMemory()                  passes `memory.paths` to each worker of the node
#     worker:  file = MemoryFile(path)                see `memory_file`
#
#     file layout: header page (written last) · flat state · remaining state
#
# The files are anonymous (memfd), so the size limit of /dev/shm does not apply, and the kernel frees them when the
# agent exits.


HEAD = mmap.ALLOCATIONGRANULARITY
"""Size in bytes of the header that precedes the state in a snapshot file."""


class Sealed(msgspec.Struct, frozen=True, kw_only=True):
    """The header of a complete in-memory snapshot."""

    run: str  # ID of the run.
    step: int  # Number of committed steps, which is also the next step to run.
    chain: int  # Rolling hash of the results of those steps.
    generation: int  # Generation in which the last step was committed.
    size: int  # Size of the flat state in bytes.
    rest: int  # Size of the remaining state in bytes.
    hash: bytes  # xxh3-128 of both parts.


class SnapshotMetrics(TypedDict):
    """The fields of a node heartbeat that describe its in-memory snapshots."""

    copied: int
    copied_bytes: int


class NodeMemory:
    """Creates the shared memory files for a node's snapshots. They exist for as long as the agent runs."""

    def __init__(self) -> None:
        self._files: list[int] = []
        with contextlib.suppress(OSError):  # Without memfd support there are no in-memory snapshots.
            self._files = [memfd.create("reknit-snapshot") for _ in range(2)]

    @property
    def paths(self) -> tuple[str, ...]:
        """The paths at which this node's workers can open the snapshot files."""
        return tuple(f"/proc/{os.getpid()}/fd/{file}" for file in self._files)

    def heartbeat_fields(self) -> SnapshotMetrics:
        """Return the step of the latest snapshot (-1 if there is none) and the total memory used by snapshots."""
        steps = [sealed.step for file in self._files if (sealed := read_header(file)) is not None]
        return SnapshotMetrics(
            copied=max(steps, default=-1), copied_bytes=sum(os.fstat(f).st_blocks for f in self._files) * 512
        )


def seal(file: int, sealed: Sealed | None) -> None:
    """Write the header of a snapshot file. None marks the file as holding no valid snapshot."""
    encoded = msgpack_codec.encode(sealed) if sealed is not None else b""
    os.pwrite(file, xxhash.xxh3_64_digest(encoded) + len(encoded).to_bytes(2) + encoded, 0)


def read_header(file: int) -> Sealed | None:
    """Return the header of a snapshot file, or None if the file holds no valid snapshot."""
    head = os.pread(file, HEAD, 0)
    encoded = head[10 : 10 + int.from_bytes(head[8:10])]
    if encoded and xxhash.xxh3_64_digest(encoded) == head[:8]:
        with contextlib.suppress(WireError):
            return msgpack_codec.decode(encoded, Sealed)
    return None
