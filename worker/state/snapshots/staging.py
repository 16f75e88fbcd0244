"""Copies byte ranges of the training state from its devices into a buffer in host memory.

The stagers of ``torch.distributed.checkpoint`` copy whole storages into private buffers. A
snapshot needs parts of tensors, in memory that outlives the process.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from reknit._compat import torch_internals
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.checkpoint.part_layout import Slice
from reknit.worker.process.accelerator import Downloads
from reknit.worker.state.tensors import tensor_bytes

# CPU tensors are copied in batches, so that the GIL is released only once for each.
_BYTES_PER_CALL = 64 * 1024 * 1024
# The part of a tensor that an accelerator makes contiguous at a time.
_TEMPORARY_BYTES = 4 * 1024 * 1024


class Piece(NamedTuple):
    """A byte range of a tensor, and its place in a buffer."""

    tensor: int  # The index of the tensor.
    start: int  # Within the tensor.
    size: int
    offset: int  # Within the buffer.


def pieces_of(tensors: Sequence[StoredTensor], slices: Iterable[Slice]) -> Iterator[Piece]:
    """Yield the byte ranges of the tensors that are within some slices of distinct segments."""
    by_segment = {stored_slice.segment: stored_slice for stored_slice in slices}
    for index, tensor in enumerate(tensors):
        stored_slice = by_segment.get(tensor.segment)
        if stored_slice is None:
            continue
        span = range(stored_slice.start, stored_slice.start + stored_slice.size)
        piece = piece_within(index, tensor.offset, tensor.size, span)
        if piece is not None:
            yield piece._replace(offset=stored_slice.offset + piece.offset)


def piece_within(tensor: int, offset: int, size: int, span: range) -> Piece | None:
    """Return the piece of a tensor at ``offset`` that belongs in a buffer for ``span``, if any."""
    start = max(offset, span.start)
    end = min(offset + size, span.stop)
    if start >= end:
        return None
    return Piece(tensor, start=start - offset, size=end - start, offset=start - span.start)


@torch.no_grad()
def copy(tensors: Sequence[torch.Tensor], pieces: Iterable[Piece], buffer: Buffer) -> None:
    """Copy pieces of tensors into a buffer, and wait for the copies.

    Each accelerator is synchronized once.
    """
    flat = torch.from_numpy(buffer)
    downloads = Downloads()
    targets = []
    sources = []
    size = 0
    for piece in pieces:
        source = tensors[piece.tensor].detach()
        target = flat[piece.offset : piece.offset + piece.size]
        if not source.is_cpu:
            try:
                _download(source, piece.start, target, downloads)
            except torch.OutOfMemoryError:
                _copy_through_host(source, piece.start, target)
            continue

        if piece.size == source.nbytes:
            target = target.view(source.dtype).view(source.shape)
        else:
            source = tensor_bytes.on_device(source, piece.start, piece.start + piece.size)
        targets.append(target)
        sources.append(source)
        size += piece.size
        if size >= _BYTES_PER_CALL:
            torch_internals.copy_all(targets, sources)
            targets = []
            sources = []
            size = 0
    if targets:
        torch_internals.copy_all(targets, sources)
    downloads.wait()


def _download(source: torch.Tensor, start: int, target: torch.Tensor, downloads: Downloads) -> None:
    """Start to fill ``target`` with the bytes of a tensor from the offset ``start``."""
    parts = (target,) if source.is_contiguous() else target.split(_TEMPORARY_BYTES)
    for part in parts:
        downloads.start_into(part, tensor_bytes.on_device(source, start, start + len(part)))
        start += len(part)


def _copy_through_host(source: torch.Tensor, start: int, target: torch.Tensor) -> None:
    """Fill ``target`` like :func:`_download`, but without temporary memory on the accelerator."""
    data = tensor_bytes.raw(source)
    target.copy_(torch.from_numpy(data[start : start + len(target)]))


def is_finite(buffer: Buffer, piece: Piece, dtype_name: str, *, allow_inf: bool = False) -> bool:
    """Return False if a piece in a buffer contains NaN, or an infinity unless that is allowed."""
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
