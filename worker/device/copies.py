"""Views and copies the bytes of tensors, with few synchronizations and little device memory.

Training may leave no device memory for a contiguous copy of a large tensor. All functions take
dense tensors with any strides, also on the CPU, so that callers have one code path for all devices.
For a DTensor, pass its local shard.
"""

from __future__ import annotations

import collections
import math
import types
from collections.abc import Callable, Iterable, Sequence

import numpy as np
import numpy.typing as npt
import torch

from reknit._compat.torch_internals import copy_all
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import Piece

from .inventory import HOST
from .pinning import chunks
from .streams import wait_for_stream

_MIB = 2**20
_UPLOAD_BYTES = _MIB  # The largest temporary copy that `upload` causes on a device.
_BYTES_PER_CALL = 64 * _MIB  # CPU tensors are copied in batches, which each release the GIL once.
_TEMPORARY_BYTES = 4 * _MIB  # The part of a tensor that an accelerator makes contiguous at a time.


class Downloads:
    """Asynchronous copies from accelerators to the host, which all share one synchronization.

    Example::

        loss = downloads.start(loss)
        downloads.then(lambda: print(float(loss)))
        downloads.wait()
    """

    def __init__(self) -> None:
        self._devices: set[torch.device] = set()
        self._callbacks: list[Callable[[], None]] = []

    def start(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a copy on the host that is valid after :meth:`wait`.

        A CPU tensor is returned without a copy.
        """
        if tensor.device == HOST:
            return tensor
        self._devices.add(tensor.device)
        return tensor.to(HOST, non_blocking=True)

    def start_into(self, out: torch.Tensor, tensor: torch.Tensor) -> None:
        """Start to copy a device tensor into ``out``, which is valid after :meth:`wait`."""
        self._devices.add(tensor.device)
        out.copy_(tensor, non_blocking=True)

    def snapshot(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the current values of tensors that may change, for the next :meth:`then`."""
        copies = transfer_together(tensors, HOST, self.start)
        if not self._devices:
            return copies
        # The callback will be deferred, and the CPU tensors have not been copied.
        for index, tensor in enumerate(tensors):
            if tensor.device == HOST:
                copies[index] = tensor.clone()
        return copies

    def then(self, callback: Callable[[], None]) -> None:
        """Call a function in :meth:`wait`, or immediately if no copies are pending."""
        if self._devices:
            self._callbacks.append(callback)
        else:
            callback()

    def wait(self) -> None:
        """Wait for all copies, and call the pending callbacks in order."""
        while self._devices:
            wait_for_stream(self._devices.pop())
        callbacks = self._callbacks
        self._callbacks = []
        for callback in callbacks:
            callback()


def transfer_together(
    tensors: Sequence[torch.Tensor],
    device: torch.device,
    transfer: Callable[[torch.Tensor], torch.Tensor],
) -> list[torch.Tensor]:
    """Move small tensors to a device, with one ``transfer`` for those of a dtype and an origin."""
    groups = collections.defaultdict(list)
    for index, tensor in enumerate(tensors):
        if tensor.device != device:
            groups[tensor.device, tensor.dtype].append(index)
    moved = list(tensors)
    for indices in groups.values():
        vector = transfer(torch.cat([tensors[index].reshape(-1) for index in indices]))
        parts = vector.split([tensors[index].numel() for index in indices])
        for index, part in zip(indices, parts, strict=True):
            moved[index] = part.view(tensors[index].shape)
    return moved


def on_device(tensor: torch.Tensor, start: int, stop: int) -> torch.Tensor:
    """Return a nonempty range of a tensor's bytes as a ``uint8`` vector on the same device.

    The offsets refer to the elements in row-major order, regardless of the strides. The result is a
    view if possible. Otherwise, as for a transposed matrix, only the rows that overlap the range
    are copied, so the memory is proportional to the size of the range.

    The caller must ensure that ``0 <= start < stop <= tensor.nbytes``.
    """
    if stop - start == tensor.nbytes:
        return _flatten(tensor)

    # A row is one index of the first dimension, or a single element of a contiguous tensor.
    rows = tensor.detach()
    if rows.is_contiguous():
        rows = rows.view(-1)
    row_bytes = rows.nbytes // len(rows)
    first = start // row_bytes
    rows = rows[first : math.ceil(stop / row_bytes)]
    # From here on, the offsets are relative to the first remaining row.
    start -= first * row_bytes
    stop -= first * row_bytes
    if rows.dim() == 1 or row_bytes <= stop - start:
        return _flatten(rows)[start:stop]

    # The range is shorter than a row, so it overlaps at most two rows. Recursing into them avoids
    # a copy of a whole row.
    if len(rows) == 1:
        return on_device(rows[0], start, stop)
    head = on_device(rows[0], start, row_bytes)
    tail = on_device(rows[1], 0, stop - row_bytes)
    return torch.cat([head, tail])


def to_host(tensor: torch.Tensor) -> torch.Tensor:
    """Return a detached tensor on the CPU, which shares its memory if ``tensor`` is already there.

    Unlike ``Tensor.cpu()``, this never makes a contiguous copy on the device first.
    """
    plain = tensor.detach()
    if plain.is_cpu or plain.is_contiguous():
        return plain.cpu()

    # Download the storage from the first to the last element, including any gaps, and apply the
    # strides on the host.
    dimensions = zip(plain.shape, plain.stride(), strict=True)
    last_offset = sum((size - 1) * stride for size, stride in dimensions)
    memory = plain.as_strided((last_offset + 1,), (1,)).cpu()
    return memory.as_strided(plain.shape, plain.stride())


def upload(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy the CPU tensor ``source`` into ``target``, which has the same shape, on any device.

    For a target that is not contiguous, ``copy_()`` allocates a temporary tensor of the same size
    on the device. This function halves such a target recursively to limit that memory.
    """
    if target.is_cpu or target.is_contiguous() or target.nbytes <= _UPLOAD_BYTES:
        target.copy_(source)
        return
    longest = target.shape.index(max(target.shape))
    halves = zip(target.chunk(2, longest), source.chunk(2, longest), strict=True)
    for target_half, source_half in halves:
        upload(target_half, source_half)


def _flatten(tensor: torch.Tensor) -> torch.Tensor:
    """Return all bytes of a tensor as a vector, with any lazy conjugation or negation applied."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1)
    # A tensor with one element can have any stride, which a view with another dtype would reject.
    if flat.stride(0) != 1:
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def raw(tensor: torch.Tensor) -> npt.NDArray[np.uint8]:
    """Return the bytes of a tensor in row-major order, in host memory.

    For a contiguous CPU tensor, the array points into the tensor's memory. It keeps the tensor
    alive, but must not be used after the storage has been resized, which frees that memory.
    """
    plain = to_host(tensor).resolve_conj().resolve_neg().contiguous()
    if plain.numel() == 0:
        return np.empty(0, np.uint8)
    # `Tensor.numpy()` would permanently mark the storage as not resizable, but FSDP frees memory by
    # resizing it. NumPy's array interface has no such effect.
    interface = {
        "version": 3,
        "data": (plain.data_ptr(), False),  # The address, and whether it is read-only.
        "shape": (plain.nbytes,),
        "typestr": "|u1",  # uint8
    }
    # The array references the namespace as its base, so `owner` keeps the memory allocated.
    return np.asarray(types.SimpleNamespace(__array_interface__=interface, owner=plain))


def copy_pieces(tensors: Sequence[torch.Tensor], pieces: Iterable[Piece], buffer: Buffer) -> None:
    """Copy pieces of tensors into a buffer, and synchronize each accelerator once.

    The stagers of ``torch.distributed.checkpoint`` can only copy whole storages into their own
    buffers. The offset of a whole tensor must be a multiple of its element size.
    """
    start_pieces(tensors, pieces, buffer).wait()


@torch.no_grad()
def start_pieces(
    tensors: Sequence[torch.Tensor], pieces: Iterable[Piece], buffer: Buffer
) -> Downloads:
    """Like :func:`copy_pieces`, but only queue the downloads on the current streams."""
    flat = torch.from_numpy(buffer)
    downloads = Downloads()
    targets: list[torch.Tensor] = []
    sources: list[torch.Tensor] = []
    batch_bytes = 0
    for index, start, size, offset in pieces:
        source = tensors[index].detach()
        target = flat[offset : offset + size]
        if not source.is_cpu:
            _download(source, start, target, downloads)
            continue
        if size == source.nbytes:
            # With a target of the same shape, a strided source needs no temporary copy.
            target = target.view(source.dtype).view(source.shape)
        else:
            source = on_device(source, start, start + size)
        targets.append(target)
        sources.append(source)
        batch_bytes += size
        if batch_bytes >= _BYTES_PER_CALL:
            copy_all(targets, sources)
            targets, sources, batch_bytes = [], [], 0
    if targets:
        copy_all(targets, sources)
    return downloads


def _download(source: torch.Tensor, start: int, target: torch.Tensor, downloads: Downloads) -> None:
    """Start to fill ``target`` with the bytes of a tensor from the offset ``start``."""
    position = start
    try:
        for chunk in chunks(target.data_ptr(), len(target)):
            pinned = target[chunk]
            for out in (pinned,) if source.is_contiguous() else pinned.split(_TEMPORARY_BYTES):
                downloads.start_into(out, on_device(source, position, position + len(out)))
                position += len(out)
    except torch.OutOfMemoryError:
        # Downloads that have already started write the same bytes, so they are harmless.
        target.copy_(torch.from_numpy(raw(source)[start : start + len(target)]))
