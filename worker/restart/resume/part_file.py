"""The shared memory file that holds one rank's data for a state snapshot.

The file contains a header, a log of the steps completed since the snapshot, and the rank's data. The header is written
last, so an interrupted write leaves the file marked as invalid. Each rank alternates between two files, so the previous
snapshot remains available.
"""

from __future__ import annotations

import mmap
import os
import struct

from reknit.runtime import memfd, msgpack_codec

from .snapshot_format import Copy, Part, StepDigests

_JOURNAL = 4096
DATA = 64 * 1024
"""The offset in bytes at which the rank's data starts in a snapshot file."""
_NUMBER = struct.Struct("<Q")
_PAIR = struct.Struct("<QQ")
_RECORD = struct.Struct(f"<{1 + len(StepDigests._fields)}Q")  # A step and its digests.
_RECORDS = _JOURNAL + _PAIR.size
_MAX_DIGESTS = (DATA - _RECORDS) // _RECORD.size


class PartFile:
    """A shared memory file for one rank's part of a snapshot. It is reused to avoid page faults."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.descriptor = memfd.create(f"reknit-snapshot-{name}")
        self._map = self._grow(DATA)
        self._digests = 0
        self._size = 0

    def reserve(self, size: int) -> memoryview:
        """Invalidate the snapshot in this file, and return a writable buffer of ``size`` bytes for the next one."""
        _NUMBER.pack_into(self._map, 0, 0)
        if len(self._map) < DATA + size:
            self._map = self._grow(DATA + size + size // 8)  # Untouched pages cost nothing.
        self._size = size
        return memoryview(self._map)[DATA : DATA + size]

    def seal(self, part: Part) -> None:
        """Write the snapshot file's header, which marks its contents as complete."""
        header = msgpack_codec.encode(part)
        self._digests = 0
        _PAIR.pack_into(self._map, _JOURNAL, part.step, 0)
        self._map[_NUMBER.size : _NUMBER.size + len(header)] = header
        _NUMBER.pack_into(self._map, 0, len(header))

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record that a step is complete, and optionally its digests."""
        if digests is not None and self._digests < _MAX_DIGESTS:
            _RECORD.pack_into(self._map, _RECORDS + self._digests * _RECORD.size, step, *digests)
            self._digests += 1
        _PAIR.pack_into(self._map, _JOURNAL, step, self._digests)

    def contents(self) -> tuple[bytes, memoryview]:
        """Return a copy of the snapshot file's metadata and a view of its data, for replication to another node."""
        return self._map[:DATA], memoryview(self._map)[DATA : DATA + self._size]

    def _grow(self, size: int) -> mmap.mmap:
        os.ftruncate(self.descriptor, size)
        return mmap.mmap(self.descriptor, size)


def inspect(descriptor: int, *, name: str, node: str, address: str) -> Copy | None:
    """Read the metadata of a snapshot file. Returns ``None`` if the file was not completely written."""
    head = os.pread(descriptor, DATA, 0)
    (length,) = _NUMBER.unpack_from(head)
    if not length:
        return None
    part: Part = msgpack_codec.decode(head[_NUMBER.size : _NUMBER.size + length], Part)
    last_step, count = _PAIR.unpack_from(head, _JOURNAL)
    records = _RECORD.iter_unpack(head[_RECORDS : _RECORDS + count * _RECORD.size])
    digests = {step: StepDigests(*values) for step, *values in records}
    return Copy(part=part, name=name, node=node, address=address, last_step=last_step, digests=digests)
