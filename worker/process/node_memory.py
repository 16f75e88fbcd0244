"""Memory for the newest copies of the state that outlives the workers: two files that the node's agent keeps open.

    agent:   memory = NodeMemory()                  `memory.paths` are told to each worker of the node
    worker:  file = MemoryFile(path)                see `memory_file`

    file: one page that says what is there, written last · the flat state · what goes with it

The memory is the kernel's, not a file system's: no size limit as under /dev/shm, and it is given back when the agent
ends.
"""

from __future__ import annotations

import contextlib
import mmap
import os
from typing import TypedDict

import msgspec
import xxhash

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError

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
