"""Copies a ring worker's state, or a byte range of it, into one flat buffer, and inspects it."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np
import torch

from reknit._utils.errors import StateError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.codec import parse_dtype
from reknit.checkpoint.description import Piece, Slice, aligned, piece_within
from reknit.checkpoint.ring_format import Entry, Layout
from reknit.worker.state.snapshots.memory import copy_pieces
from reknit.worker.state.tensors import tensor_bytes
from reknit.worker.state.tensors.tensor_bytes import row_sums

from .serialization import Capture, Memory
from .tracked import name_in_signature


def write(captured: Capture, memory: Memory, part: range | None = None) -> None:
    """Copy the captured tensors into ``memory``, and zero the padding.

    Args:
        part: The byte range of the serialized state to copy to the start of ``memory``. Defaults to
            the whole state.

    Raises:
        StateError: If the memory is too small.
    """
    if part is None:
        part = range(captured.layout.total)
    assert not memoryview(memory).readonly, "`_as_buffer` would copy read-only memory"
    buffer = _as_buffer(memory)
    if len(buffer) < len(part):
        raise StateError(f"the buffer has {len(buffer)} bytes, but the state needs {len(part)}")

    pieces = _pieces(captured.layout, part)
    copy_pieces(captured.tensors, pieces, buffer)
    for piece in pieces:
        end = piece.offset + piece.size
        buffer[end : min(len(part), aligned(end))] = 0


def views(layout: Layout, memory: Memory) -> dict[str, torch.Tensor]:
    """Return the tensors in a serialized state by name, as views unless ``memory`` is read-only."""
    flat = torch.from_numpy(_as_buffer(memory))
    return {
        entry.path: _as_tensor(flat[entry.offset : entry.offset + entry.size], entry)
        for entry in layout.entries
    }


def verify_and_view_copy(captured: Capture, memory: Memory, part: range) -> dict[str, torch.Tensor]:
    """Return the captured tensors by name, using the copy of each one that `write` fully copied.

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
    module_tensors = {name_in_signature(line) for line in layout.signature}
    buffer = _as_buffer(memory)
    for piece in _pieces(layout, range(first, first + len(buffer))):
        entry = layout.entries[piece.tensor]
        if entry.path not in module_tensors:
            continue
        is_buffer = entry.path not in parameters
        if not _is_piece_finite(buffer, piece, entry.dtype, allow_inf=is_buffer):
            return False
    return True


def _is_piece_finite(buffer: Buffer, piece: Piece, dtype_name: str, *, allow_inf: bool) -> bool:
    """Return False if a piece in a buffer contains NaN, or an infinity unless that is allowed.

    The piece must consist of whole elements. Integers and 8-bit floats always pass.
    """
    dtype = parse_dtype(dtype_name)
    is_inexact = dtype.is_floating_point or dtype.is_complex
    if not is_inexact or dtype.itemsize == 1:  # torch has no reductions for 8-bit floats.
        return True

    raw = torch.from_numpy(buffer[piece.offset : piece.offset + piece.size])
    values = raw.view(dtype.to_real())
    # Checking the sum is much faster, but it can overflow, so a non-finite sum is confirmed
    # elementwise.
    if values.sum().isfinite():
        return True
    if allow_inf:
        return not values.isnan().any()
    return bool(values.isfinite().all())


def _pieces(layout: Layout, part: range) -> list[Piece]:
    span = Slice(segment=0, start=part.start, size=len(part), offset=0)
    pieces = (
        piece_within(span, entry.offset, entry.size, index)
        for index, entry in enumerate(layout.entries)
    )
    return [piece for piece in pieces if piece is not None]


def _as_buffer(memory: Memory) -> Buffer:
    buffer = np.frombuffer(memory, np.uint8)
    return buffer if buffer.flags.writeable else buffer.copy()  # torch has no read-only tensors.


def _as_tensor(data: torch.Tensor, entry: Entry) -> torch.Tensor:
    dtype = parse_dtype(entry.dtype)
    if not entry.size:
        return torch.empty(entry.shape, dtype=dtype, device="cpu")
    return data.view(dtype).view(entry.shape)
