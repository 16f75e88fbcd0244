"""Where the run stands in a stream: it goes along with the state, beside the variables of the script's own."""

from __future__ import annotations

from reknit.runtime import msgpack_codec
from reknit.worker.data.batches import Batches


def with_position(batches: Batches, script: bytes) -> bytes:
    """Add it to the variables of the script's own, as they travel."""
    position = batches.export()
    return script if position is None else msgpack_codec.pack([position, script])


def take_position(batches: Batches, sent: bytes, step: int) -> bytes:
    """Take over what came so with the state before `step`, and return the variables of the script's own.

    Where nothing came the run begins, or the script has loaded a state by itself.
    """
    if batches.export() is None:
        return sent
    position, script = msgpack_codec.unpack(sent) if sent else (None, b"")
    batches.restore(position, step)
    return script
