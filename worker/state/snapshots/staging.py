"""Copies byte ranges of the training state from its devices into a buffer in host memory.

The stagers of ``torch.distributed.checkpoint`` copy whole storages into private buffers. A
snapshot needs parts of tensors, in memory that outlives the process.

The tensors are laid out consecutively in byte sequences, called *segments*. A rank's buffer holds
one range of each segment, called a *slice*. A *piece* is the overlap of a tensor and a slice::

    segment   |--- tensor 0 ---|------ tensor 1 ------|
    slice              |-----------------|
    pieces             |-- 0 --|--- 1 ---|

All offsets and sizes are in bytes, and refer to a tensor's elements in row-major order.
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

    tensor: int  # The index of the tensor in the sequence that `copy` receives.
    start: int  # Within the tensor.
    size: int
    offset: int  # Within the buffer.


def pieces_of(tensors: Sequence[StoredTensor], slices: Iterable[Slice]) -> Iterator[Piece]:
    """Yield the pieces that fill the slices. Each segment may have at most one slice."""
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
    """Return the overlap of a tensor with a range of its segment, or None if there is none.

    Args:
        tensor: The index of the tensor.
        offset: The position of the tensor in the segment.
        size: The size of the tensor.
        span: The range of the segment. The piece's ``offset`` is relative to its start.
    """
    start = max(offset, span.start)
    end = min(offset + size, span.stop)
    if start >= end:
        return None
    return Piece(tensor, start=start - offset, size=end - start, offset=start - span.start)


@torch.no_grad()
def copy(tensors: Sequence[torch.Tensor], pieces: Iterable[Piece], buffer: Buffer) -> None:
    """Copy pieces of tensors into a buffer, and wait for the copies.

    Each accelerator is synchronized once. The tensors must not change during the call. The offset
    of a piece that covers a whole tensor must be a multiple of its element size.
    """
    flat = torch.from_numpy(buffer)
    downloads = Downloads()
    host_copies = _HostCopies()
    for piece in pieces:
        source = tensors[piece.tensor].detach()
        target = flat[piece.offset : piece.offset + piece.size]
        if source.is_cpu:
            host_copies.add(source, piece, target)
        else:
            try:
                _download(source, piece.start, target, downloads)
            except torch.OutOfMemoryError:
                # Downloads that have already started write the same bytes, so they are harmless.
                _copy_through_host(source, piece.start, target)
    host_copies.flush()
    downloads.wait()


class _HostCopies:
    """Collects copies from CPU tensors, and runs them in batches of about ``_BYTES_PER_CALL``."""

    def __init__(self) -> None:
        self._targets: list[torch.Tensor] = []
        self._sources: list[torch.Tensor] = []
        self._pending_bytes = 0

    def add(self, source: torch.Tensor, piece: Piece, target: torch.Tensor) -> None:
        """Queue the copy of a piece of ``source`` into the byte vector ``target``."""
        if piece.size == source.nbytes:
            # With a target of the same shape, a strided source needs no temporary copy.
            target = target.view(source.dtype).view(source.shape)
        else:
            source = tensor_bytes.on_device(source, piece.start, piece.start + piece.size)
        self._targets.append(target)
        self._sources.append(source)
        self._pending_bytes += piece.size
        if self._pending_bytes >= _BYTES_PER_CALL:
            self.flush()

    def flush(self) -> None:
        """Run the queued copies."""
        if self._targets:
            torch_internals.copy_all(self._targets, self._sources)
        self._targets = []
        self._sources = []
        self._pending_bytes = 0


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
