"""Serializes the run's position in a stream, which snapshots and checkpoints store in their ``script`` field.

The field also names the script's untracked variables that have changed, as the keys of a map: alone if the data is not
a stream, and otherwise as the second item of a pair. Earlier versions stored the variables' values in that map.
"""

from __future__ import annotations

from collections.abc import Collection

from reknit.runtime import msgpack_codec
from reknit.worker.data.batches import Batches


def position_bytes(batches: Batches, untracked: Collection[str]) -> bytes:
    """Return the serialized position, if the data is a stream, and the names of the untracked variables."""
    position = batches.export()
    names = msgpack_codec.pack(dict.fromkeys(untracked)) if untracked else b""
    return names if position is None else msgpack_codec.pack([position, names])


def take_position(batches: Batches, sent: bytes, step: int) -> list[str]:
    """Restore the position before `step`, and return the names of the untracked variables that were stored with it.

    `sent` is empty at the start of a run, and if the script has loaded a state by itself.
    """
    variables = sent
    if batches.export() is not None:
        position, variables = msgpack_codec.unpack(sent) if sent else (None, b"")
        batches.restore(position, step)
    return list(msgpack_codec.unpack(variables)) if variables else []
