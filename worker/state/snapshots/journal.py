"""The steps that have followed a snapshot, which a rank records at the start of its file."""

from __future__ import annotations

import mmap
import struct

from reknit.worker.state.tensors.rounding import PROJECTION

from .parts import StepDigests
from .protocol import DATA_OFFSET, SEAL

_PROGRESS = struct.Struct("<QQ")  # The last completed step, and the end of the journal's records.
_PROJECTION = f"{1 + PROJECTION.size}p"  # It starts with its length.
# A step, and its digests, of which the last two are projections.
_RECORD = struct.Struct(f"<Q{len(StepDigests._fields) - 2}Q{2 * _PROJECTION}")
_RECORDS_OFFSET = SEAL.size + _PROGRESS.size


class Journal:
    """Records in a snapshot file which steps have followed it. Replicas do not receive these."""

    def __init__(self, file: mmap.mmap | bytearray, step: int) -> None:
        self._file = file
        self._step = step
        self.discard_digests()

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step, and unless the journal is full, what a resume should compare."""
        if digests and self._end + _RECORD.size <= DATA_OFFSET:
            _RECORD.pack_into(self._file, self._end, step, *digests)
            self._end += _RECORD.size
        self._step = step
        # This is written last, so a process that is killed here leaves no partial record.
        _PROGRESS.pack_into(self._file, SEAL.size, step, self._end)

    def discard_digests(self) -> None:
        """Keep a resume from comparing the steps so far."""
        self._end: int = _RECORDS_OFFSET
        self.record(self._step, None)


def parse_journal(head: bytes | bytearray) -> tuple[int, dict[int, StepDigests]]:
    """Return the last step and the digests by step, given the bytes that precede a file's data."""
    last_step, end = _PROGRESS.unpack_from(head, SEAL.size)
    offsets = range(_RECORDS_OFFSET, min(end, DATA_OFFSET) - _RECORD.size + 1, _RECORD.size)
    records = (_RECORD.unpack_from(head, offset) for offset in offsets)
    return last_step, {step: StepDigests(*values) for step, *values in records}
