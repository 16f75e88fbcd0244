"""Hashes the bytes of dense tensors with any strides, with little or no device memory.

Snapshots omit a tensor if its checksum shows that it is a duplicate or unchanged, so the checksums
must also detect regular changes, such as a negation or a permutation. CPU tensors are hashed with
XXH3. On an accelerator, each row of 32-bit words is multiplied by fixed random 64-bit keys and
summed, which is the multilinear hash of Lemire and Kaser, "Strongly universal string hashing is
fast" (2014). Only these row sums, which have 0.05% of the size of the data, reach the host.

The two algorithms give different checksums for the same bytes, so a stored checksum must be
accompanied by the result of :func:`uses_device_checksum`. Neither covers the shape or the dtype.

A *row* is 16 KiB of a tensor's bytes, regardless of its shape, and the last row is padded with
zeros. A *block* is the group of rows that one kernel processes, and does not affect the result.

All arithmetic intentionally wraps modulo 2**64, so every device computes the same sums. The CPU can
therefore verify saved tensors, and take over if an accelerator has no free memory.
"""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import numpy.typing as npt
import torch
import xxhash

from .copies import Downloads, on_device, raw
from .inventory import HOST

_ROW_WORDS = 4096
_ROW_BYTES = 4 * _ROW_WORDS
# Each kernel reads one block, and needs three times its size in temporary memory. Large states have
# larger blocks, because the kernel launches would otherwise take longer than the kernels.
_MIN_BLOCK_ROWS = 64
_MAX_BLOCK_ROWS = 1024
_PREFERRED_BLOCKS = 128
_FEW_BLOCKS = 8
_THREADS = 8
_POOL_BYTES = 2**27  # Less is hashed too quickly to be worth starting threads.
_THREADED_BYTES = 2**20  # A smaller tensor is hashed faster than it is passed to a thread.
# The constants of SplitMix64. Checkpoints store checksums, so a change of these constants, of the
# row size or of the keys would make existing checkpoints appear damaged.
_POSITION_INCREMENT = np.uint64(0x9E3779B97F4A7C15)
_MIX_MULTIPLIERS = np.array([0xBF58476D1CE4E5B9, 0x94D049BB133111EB], np.uint64)


def checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return the checksum of each tensor's bytes. Each accelerator is synchronized once."""
    on_devices = iter(device_checksums(list(filter(uses_device_checksum, tensors))))
    on_host = iter(_host_checksums([one for one in tensors if not uses_device_checksum(one)]))
    return [next(on_devices if uses_device_checksum(one) else on_host) for one in tensors]


def _host_checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Apply XXH3, on several cores if there is much data."""
    # A strided tensor needs a temporary copy, of which only one should exist at a time.
    large = {
        index: tensor
        for index, tensor in enumerate(tensors)
        if tensor.nbytes >= _THREADED_BYTES and tensor.is_contiguous()
    }
    hashed = {}
    if sum(tensor.nbytes for tensor in large.values()) >= _POOL_BYTES:
        with ThreadPoolExecutor(_THREADS, "reknit-hash") as pool:
            results = pool.map(_hash_without_gil, map(raw, large.values()))
            hashed = dict(zip(large, results, strict=True))
    return [
        hashed[index] if index in hashed else xxhash.xxh3_64_intdigest(raw(tensor).data)
        for index, tensor in enumerate(tensors)
    ]


def _hash_without_gil(data: npt.NDArray[np.uint8]) -> int:
    hasher = xxhash.xxh3_64()
    hasher.update(data.data)
    return hasher.intdigest()


def uses_device_checksum(tensor: torch.Tensor) -> bool:
    """Return whether :func:`checksums` uses the algorithm for accelerators for a tensor."""
    return not tensor.is_cpu and tensor.numel() > 0


def device_checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Apply the algorithm for accelerators to tensors on any devices, including the CPU."""
    downloads = Downloads()
    sums = download_row_sums(tensors, downloads)
    downloads.wait()
    return [_combine(tensor_sums) for tensor_sums in sums]


class RunningChecksum:
    """Computes the checksum of one tensor on the host, from consecutive pieces of its bytes.

    With ``device_checksum``, it reproduces the row sums of an accelerator, and carries an
    incomplete row over to the next piece. Otherwise, it uses XXH3.
    """

    def __init__(self, *, device_checksum: bool) -> None:
        self._hasher = None if device_checksum else xxhash.xxh3_64()
        # These two fields are used only for the row sums, when `_hasher` is None.
        self._sums: list[npt.NDArray[np.int64]] = []
        self._incomplete_row = np.empty(0, np.uint8)

    def update(self, data: npt.NDArray[np.uint8]) -> None:
        """Add the next piece."""
        if self._hasher is not None:
            self._hasher.update(data.data)
            return

        # If a row had 8 bytes and 3 were carried over, 23 new bytes would consist of a head of 5
        # that completes that row, 2 whole rows, and a tail of 2 that is carried over.
        head_size = _row_padding(len(self._incomplete_row))
        first_row = np.concatenate([self._incomplete_row, data[:head_size]])
        if len(data) < head_size:
            self._incomplete_row = first_row
            return

        tail_size = (len(data) - head_size) % _ROW_BYTES
        tail_start = len(data) - tail_size
        whole_rows = data[head_size:tail_start]
        self._sums += [_sum_on_host(rows) for rows in (first_row, whole_rows) if len(rows)]
        self._incomplete_row = data[tail_start:].copy()

    def value(self) -> int:
        """Return the checksum of all pieces."""
        if self._hasher is not None:
            return self._hasher.intdigest()
        sums = np.concatenate([*self._sums, _sum_on_host(self._incomplete_row)])
        return _combine(torch.from_numpy(sums))


def download_row_sums(
    tensors: Sequence[torch.Tensor], downloads: Downloads, *, has_free_memory: bool = False
) -> list[torch.Tensor]:
    """Return the :func:`row_sums` of each tensor on the host.

    They are valid after ``downloads.wait()``.
    """
    by_device = collections.defaultdict(list)
    for tensor in tensors:
        by_device[tensor.device].append(tensor)

    sums = {}
    for device, group in by_device.items():
        on_host = downloads.start(row_sums(*group, has_free_memory=has_free_memory))
        row_counts = [math.ceil(tensor.nbytes / _ROW_BYTES) for tensor in group]
        sums[device] = iter(on_host.split(row_counts))
    return [next(sums[tensor.device]) for tensor in tensors]


def row_sums(*tensors: torch.Tensor, has_free_memory: bool = False) -> torch.Tensor:
    """Return a vector with the ``int64`` hash of each row of the tensors, in order.

    The result is on the tensors' device, and this function does not wait for it. If that device is
    out of memory, the host computes the same values synchronously, and the result is on the CPU.

    Args:
        tensors: At least one tensor. All must be on the same device, and each starts a new row.
        has_free_memory: Whether a step has just freed its activations, so that a few large blocks
            fit. This does not affect the result.
    """
    if not tensors[0].is_cpu:
        blocks = _FEW_BLOCKS if has_free_memory else _PREFERRED_BLOCKS
        with suppress(torch.OutOfMemoryError):
            return _sum_on_device(tensors, blocks)

    sums = [_sum_on_host(raw(tensor)) for tensor in tensors]
    return torch.from_numpy(np.concatenate(sums))


def _row_padding(size: int) -> int:
    """Return the number of bytes that extend ``size`` bytes to whole rows."""
    return -size % _ROW_BYTES


def _sum_on_host(data: npt.NDArray[np.uint8]) -> npt.NDArray[np.int64]:
    """Compute the row sums with NumPy.

    ``einsum`` reads the data once, stores no products and releases the GIL.
    """
    whole, rest = np.split(data, [len(data) - len(data) % _ROW_BYTES])
    last_row = np.concatenate([rest, np.zeros(_row_padding(len(rest)), np.uint8)])
    keys = _keys(HOST).numpy()
    matrices = (part.view(np.int32).reshape(-1, _ROW_WORDS) for part in (whole, last_row))
    return np.concatenate([np.einsum("ij,j->i", rows, keys) for rows in matrices])


def _sum_on_device(tensors: Sequence[torch.Tensor], blocks: int) -> torch.Tensor:
    """Compute the row sums with torch. The result must equal that of :func:`_sum_on_host`."""
    device = tensors[0].device
    preferred_rows = sum(tensor.nbytes for tensor in tensors) // _ROW_BYTES // blocks
    block_rows = min(max(preferred_rows, _MIN_BLOCK_ROWS), _MAX_BLOCK_ROWS)
    keys = _keys(device)
    # The int64 keys promote the products to 64 bits. Keeping this in one expression frees each
    # block's temporary tensors before the next block is allocated.
    sums = [
        torch.cat(pieces).view(torch.int32).view(-1, _ROW_WORDS).mul(keys).sum(1)
        for pieces in _blocks(tensors, block_rows * _ROW_BYTES, device)
    ]
    return torch.cat(sums) if sums else keys.new_empty(0)


def _blocks(
    tensors: Iterable[torch.Tensor], size: int, device: torch.device
) -> Iterator[list[torch.Tensor]]:
    """Yield lists of byte vectors, each of which adds up to a block of at most ``size`` bytes.

    ``size`` must be a multiple of the row size. The free space of a block then is one too, so only
    the end of a tensor needs padding, and the padding always fits.
    """
    padding = torch.zeros(_ROW_BYTES, dtype=torch.uint8, device=device)
    pieces = []
    free = size
    for tensor in tensors:
        start = 0
        while start < tensor.nbytes:
            length = min(free, tensor.nbytes - start)
            pieces.append(on_device(tensor, start, start + length))
            missing = _row_padding(length)
            if missing:
                pieces.append(padding[:missing])
            start += length
            free -= length + missing
            if not free:
                yield pieces
                pieces = []
                free = size
    if pieces:
        yield pieces


def _combine(sums: torch.Tensor) -> int:
    """Mix the row sums of a tensor with their positions, and add them up."""
    positions = np.arange(1, len(sums) + 1, dtype=np.uint64)
    mixed = sums.numpy().view(np.uint64) + positions * _POSITION_INCREMENT
    for multiplier in _MIX_MULTIPLIERS:
        mixed = (mixed ^ (mixed >> 32)) * multiplier
    return int(mixed.sum())


@functools.cache
def _keys(device: torch.device) -> torch.Tensor:
    """Return the fixed, odd multiplier for each word of a row."""
    keys = [xxhash.xxh3_64_intdigest(index.to_bytes(4)) | 1 for index in range(_ROW_WORDS)]
    return torch.from_numpy(np.array(keys, np.uint64).view(np.int64)).to(device)
