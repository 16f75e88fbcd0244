"""Serializes the run's position in a stream, which snapshots and checkpoints store in their ``script`` field.

Earlier versions also stored untracked variables of the script in that field, as a map from name to value: alone if the
data was no stream, and otherwise as the second item of a pair.
"""

from __future__ import annotations

from reknit.runtime import msgpack_codec
from reknit.worker.data.batches import Batches


def position_bytes(batches: Batches) -> bytes:
    """Return the serialized position, or no bytes if the data is not a stream."""
    position = batches.export()
    return b"" if position is None else msgpack_codec.pack([position, b""])


def take_position(batches: Batches, sent: bytes, step: int) -> list[str]:
    """Restore the position before `step`, and return the names of the variables that an earlier version stored with it.

    `sent` is empty at the start of a run, and if the script has loaded a state by itself.
    """
    variables = sent
    if batches.export() is not None:
        position, variables = msgpack_codec.unpack(sent) if sent else (None, b"")
        batches.restore(position, step)
    return list(msgpack_codec.unpack(variables)) if variables else []
