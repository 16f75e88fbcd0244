"""Copies byte ranges of the training state from its devices into a buffer in host memory.

The stagers of ``torch.distributed.checkpoint`` copy whole storages into buffers of their own. A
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
    """Yield the byte ranges of the tensors that are within the given slices, of which each segment has at most one."""
    by_segment = {one.segment: one for one in slices}
    for index, tensor in enumerate(tensors):
        if (one := by_segment.get(tensor.segment)) is None:
            continue
        if piece := piece_within(
            index, tensor.offset, tensor.size, range(one.start, one.start + one.size)
        ):
            yield piece._replace(offset=one.offset + piece.offset)


def piece_within(tensor: int, offset: int, size: int, span: range) -> Piece | None:
    """Return the piece of a tensor at ``offset`` that is within ``span``, for a buffer that starts with that span."""
    start = max(offset, span.start)
    end = min(offset + size, span.stop)
    return Piece(tensor, start - offset, end - start, start - span.start) if start < end else None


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
                target.copy_(
                    torch.from_numpy(
                        tensor_bytes.raw(source)[piece.start : piece.start + piece.size]
                    )
                )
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
    for part in [target] if source.is_contiguous() else target.split(_TEMPORARY_BYTES):
        downloads.start_into(part, tensor_bytes.on_device(source, start, start + len(part)))
        start += len(part)


def is_finite(buffer: Buffer, piece: Piece, dtype_name: str, *, allow_inf: bool = False) -> bool:
    """Return False if a piece of a floating-point tensor in a buffer contains NaN, or Inf unless that is allowed."""
    dtype = parse_dtype(dtype_name)
    if not (dtype.is_floating_point or dtype.is_complex) or dtype.itemsize < 2:
        return True
    values = torch.from_numpy(buffer[piece.offset : piece.offset + piece.size]).view(
        dtype.to_real()
    )
    # Checking the sum is much faster, but it can overflow, so a non-finite sum is confirmed
    # elementwise.
    return bool(
        values.sum().isfinite()
        or (not values.isnan().any() if allow_inf else values.isfinite().all())
    )
