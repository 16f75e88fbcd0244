"""Copies the state of a ring worker, or a byte range of it, into one flat buffer, and inspects such a copy."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np
import torch

from reknit._utils.errors import StateError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.checkpoint.tensor_layout import Entry, Layout, aligned
from reknit.worker.state.snapshots import staging
from reknit.worker.state.snapshots.staging import Piece
from reknit.worker.state.tensors import tensor_bytes
from reknit.worker.state.tensors.checksums import row_sums

from .serialization import Capture, Memory


def write(captured: Capture, memory: Memory, part: range | None = None) -> None:
    """Copy the captured tensors into ``memory``, and zero the padding.

    Args:
        part: The byte range of the serialized state to copy to the start of ``memory``. Defaults to
            the whole state.

    Raises:
        StateError: If the memory is too small.
    """
    part = range(captured.layout.total) if part is None else part
    buffer = _as_buffer(memory)
    if len(buffer) < len(part):
        raise StateError(f"the buffer has {len(buffer)} bytes, but the state needs {len(part)}")
    pieces = _pieces(captured.layout, part)
    staging.copy(captured.tensors, pieces, buffer)
    for piece in pieces:
        buffer[piece.offset + piece.size : min(len(part), aligned(piece.offset + piece.size))] = 0


def views(layout: Layout, memory: Memory) -> dict[str, torch.Tensor]:
    """Return views of the tensors in a serialized state, by their names in the layout."""
    flat = torch.from_numpy(_as_buffer(memory))
    return {
        entry.path: _as_tensor(flat[entry.offset : entry.offset + entry.size], entry)
        for entry in layout.entries
    }


def as_copied(captured: Capture, memory: Memory, part: range) -> dict[str, torch.Tensor]:
    """Return the captured tensors by name, with those that `write` copied entirely replaced by views of their copies.

    A digest of the result verifies a partial copy against the digest of the whole state. The range
    cuts through at most two tensors. They are not replaced, and their copied bytes are compared
    with the originals instead.

    Raises:
        StateError: If that comparison fails.
    """
    entries = captured.layout.entries
    flat = torch.from_numpy(_as_buffer(memory))
    tensors = {entry.path: tensor for entry, tensor in zip(entries, captured.tensors, strict=True)}
    for piece in _pieces(captured.layout, part):
        entry = entries[piece.tensor]
        copy = flat[piece.offset : piece.offset + piece.size]
        if piece.size == entry.size:
            tensors[entry.path] = _as_tensor(copy, entry)
            continue
        original = tensor_bytes.on_device(
            captured.tensors[piece.tensor], piece.start, piece.start + piece.size
        )
        if not torch.equal(row_sums(copy), row_sums(original).cpu()):
            raise StateError(
                f"{entry.path} changed while it was being copied, or the memory is faulty"
            )
    return tensors


def weights_are_finite(
    layout: Layout, memory: memoryview, parameters: Collection[str], first: int = 0
) -> bool:
    """Return False if a serialized parameter contains NaN or Inf, or a buffer contains NaN.

    Buffers may contain Inf, because attention masks often do.

    Args:
        parameters: The names of the parameters. All other module tensors are treated as buffers.
        first: The offset of ``memory`` in the serialized state, if it holds only a part. Only that
            part is checked.
    """
    modules = {line.rpartition(" (")[0].rpartition(" ")[0] for line in layout.signature}
    buffer = _as_buffer(memory)
    return all(
        staging.is_finite(buffer, piece, entry.dtype, allow_inf=entry.path not in parameters)
        for piece in _pieces(layout, range(first, first + len(buffer)))
        if (entry := layout.entries[piece.tensor]).path in modules
    )


def _pieces(layout: Layout, part: range) -> list[Piece]:
    pieces = (
        staging.piece_within(index, entry.offset, entry.size, part)
        for index, entry in enumerate(layout.entries)
    )
    return [piece for piece in pieces if piece is not None]


def _as_buffer(memory: Memory) -> Buffer:
    buffer = np.frombuffer(memory, np.uint8)
    return buffer if buffer.flags.writeable else buffer.copy()  # torch has no read-only tensors.


def _as_tensor(data: torch.Tensor, entry: Entry) -> torch.Tensor:
    dtype = parse_dtype(entry.dtype)
    return (
        data.view(dtype).view(entry.shape)
        if entry.size
        else torch.empty(entry.shape, dtype=dtype, device="cpu")
    )
