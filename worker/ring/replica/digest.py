"""Computes the digest of the weights that the workers compare in every step.

The digest covers all parameters of the tracked modules, and their buffers as they were before the
step's forward passes. CPU tensors are hashed in place, in a fixed order and without holding the
GIL. For a tensor on an accelerator, only its checksum is copied to the host and hashed. That
checksum consists of *row sums*: one 64-bit integer for each row of the tensor's bytes (see
``checksums``).

`WeightsDigest.compute` hashes the live tensors, and `_hash_saved_weights` hashes a copy to verify
it. Both must pass the same input to XXH3: the parameters and then the buffers, each in the memory
order of the live tensor, and as row sums if the live tensor is on an accelerator.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
import xxhash

from reknit.worker.process.accelerator import HOST, Downloads, hash_bytes
from reknit.worker.state.items.capture import capture
from reknit.worker.state.tensors.tensor_bytes import download_row_sums, row_sums

from .tracked import Tracked

NameAndTensor = tuple[str, torch.Tensor]
_Structure = tuple[Sequence[NameAndTensor], Sequence[str]]  # The parameters and the buffer names.
Tensors = Mapping[str, torch.Tensor]
"""The tensors of a training state, by their names in its layout.

Each may be a live tensor or a copy on the host.
"""

Checksums = Mapping[int, torch.Tensor]
"""The row sums of the tensors on accelerators, by tensor ID."""

NO_DIGEST = 0
"""Stands for a digest that was not computed. No real digest has this value."""
SKETCH_REGIONS = 8
"""The number of regions of the weights that `WeightsDigest._sketch` samples."""
_REGION_BYTES = 64
# Common dtypes of buffers that NumPy supports. Other dtypes take longer, with the same result.
_FAST_PATH_DTYPES = frozenset({torch.float32, torch.int64, torch.bool})


class _ParameterBytes(NamedTuple):
    """The bytes that are hashed for a parameter, which are cached between steps."""

    parameter: torch.Tensor
    # If `data` is a view of the parameter, it is reused while the parameter has this address. All
    # other data, such as a copy or a checksum, has no address and is replaced in each step.
    pointer: int | None
    data: memoryview


class WeightsDigest:
    """Computes digests of parameters and buffers.

    Call `rescan` first if the model's structure may have changed.

    Args:
        parameters: The (name, parameter) pairs, in the order of the serialized layout.
        buffer_names: The names of the buffers, in the order in which ``buffers`` returns them.
        buffers: Returns the buffers' values from before the step.
        find_changes: Returns the new (parameters, buffer_names) if the model's structure has
            changed, and None otherwise.
    """

    def __init__(
        self,
        parameters: Sequence[NameAndTensor],
        buffer_names: Sequence[str] = (),
        buffers: Callable[[], Sequence[torch.Tensor]] = tuple,
        find_changes: Callable[[], _Structure | None] = lambda: None,
    ) -> None:
        self._buffers = buffers
        self._find_changes = find_changes
        self._set_tensors(parameters, buffer_names)

    def rescan(self) -> None:
        """Refresh the list of tensors to hash if modules were added or removed.

        Call this from the training thread.
        """
        changes = self._find_changes()
        if changes is not None:
            self._set_tensors(*changes)

    def _set_tensors(
        self, parameters: Sequence[NameAndTensor], buffer_names: Sequence[str]
    ) -> None:
        self.parameters = [parameter for _, parameter in parameters]
        self._names = [name for name, _ in parameters] + list(buffer_names)
        self._cache = [
            _ParameterBytes(parameter, None, memoryview(b"")) for parameter in self.parameters
        ]

    def start_checksum_download(self, downloads: Downloads) -> Checksums:
        """Return the checksums of the tensors on accelerators, which ``downloads`` fills in."""
        tensors = [tensor for tensor in (*self.parameters, *self._buffers()) if not tensor.is_cpu]
        sums = download_row_sums([_flat_bytes(tensor) for tensor in tensors], downloads)
        return {
            id(tensor): checksum.view(torch.uint8)
            for tensor, checksum in zip(tensors, sums, strict=True)
        }

    def compute_with_sketch(self, checksums: Checksums | None = None) -> tuple[int, int]:
        """Return the result of `compute`, and a sketch of the same bytes (see `_sketch`)."""
        if checksums is None:
            checksums = self._download_checksums()
        entries = self._refresh_cache(checksums)
        return self._hash(entries, checksums), self._sketch(entries)

    def compute(self, checksums: Checksums | None = None) -> int:
        """Return a nonzero hash of the parameters and buffers.

        No other thread may modify them during the call.

        Args:
            checksums: The completed result of `start_checksum_download`. By default, this method
                downloads them.
        """
        if checksums is None:
            checksums = self._download_checksums()
        return self._hash(self._refresh_cache(checksums), checksums)

    def _download_checksums(self) -> Checksums:
        downloads = Downloads()
        checksums = self.start_checksum_download(downloads)
        downloads.wait()
        return checksums

    def _refresh_cache(self, checksums: Checksums) -> Sequence[_ParameterBytes]:
        """Return the current bytes of each parameter."""
        cache = self._cache
        for number, (parameter, pointer, _) in enumerate(cache):
            if id(parameter) in checksums:
                data = checksums[id(parameter)].numpy().data
                cache[number] = _ParameterBytes(parameter, None, data)
            elif pointer != parameter.data_ptr():
                cache[number] = _parameter_bytes(parameter)
        return cache

    def _hash(self, entries: Sequence[_ParameterBytes], checksums: Checksums) -> int:
        hasher = xxhash.xxh3_64()
        for entry in entries:
            hasher.update(entry.data)
        for buffer in self._buffers():
            hasher.update(_host_bytes(checksums.get(id(buffer), buffer)))
        return hasher.intdigest() or 1  # 0 is reserved for `NO_DIGEST`.

    @staticmethod
    def _sketch(entries: Sequence[_ParameterBytes]) -> int:
        """Return 8 bytes, each of which hashes a small region of the trained parameters.

        It distinguishes two causes of a mismatch between workers: a flipped bit changes at most one
        byte, while a different optimizer update changes nearly all of them. The result is never 0.

        The regions are spread over the parameters and within them. For example, with 16 parameters,
        byte 3 hashes the region that starts 3/8 into parameter 6.
        """
        trained = [entry for entry in entries if entry.parameter.requires_grad and entry.data]
        if not trained:
            return 1

        sketch = bytearray(SKETCH_REGIONS)
        for region in range(SKETCH_REGIONS):
            parameter, _, data = trained[region * len(trained) // SKETCH_REGIONS]
            # One row sum covers many elements.
            size = _REGION_BYTES if parameter.is_cpu else torch.int64.itemsize
            start = len(data) // SKETCH_REGIONS * region
            start -= start % size
            sketch[region] = xxhash.xxh3_64_intdigest(data[start : start + size]) & 0xFF
        return int.from_bytes(sketch) or 1

    def make_state_hasher(self) -> Callable[[Tensors], int]:
        """Return a function that hashes a state's weights, as `compute` would after loading them.

        The function uses the current list of tensors, and raises `KeyError` if the state lacks one
        of them.
        """
        named = list(zip(self._names, (*self.parameters, *self._buffers()), strict=True))
        return lambda tensors: _hash_saved_weights(named, tensors)


def _hash_saved_weights(named: Sequence[NameAndTensor], tensors: Tensors) -> int:
    """Hash ``tensors`` as if they had the devices and memory formats of those in ``named``."""
    # This tunes the kernel size of `row_sums`, and does not affect the result.
    total_bytes = sum(live.nbytes for _, live in named if not live.is_cpu)

    def hash_input(tensor: torch.Tensor, live: torch.Tensor) -> torch.Tensor:
        order = _memory_order(live)
        if order is not None:
            tensor = tensor.permute(order)
        data = _flat_bytes(tensor.contiguous())
        if live.is_cpu:
            return data
        return row_sums(data, total_bytes=total_bytes)

    return hash_bytes(hash_input(tensors[name].detach(), live) for name, live in named)


def _parameter_bytes(parameter: torch.Tensor) -> _ParameterBytes:
    flat = _flat_bytes(parameter)
    # A view, unlike a copy, is valid while the data pointer is unchanged.
    is_view = flat.numel() > 0 and flat.data_ptr() == parameter.data_ptr()
    pointer = parameter.data_ptr() if is_view else None
    return _ParameterBytes(parameter, pointer, flat.numpy().data)


class OptimizerDigest:
    """Computes the digest of the tracked optimizers' tensors, live or in a serialized state."""

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._prefixes = tuple(f"{name}." for name in tracked.optimizers())
        # The live model selects the algorithm, so that a copy on the host has the same digest.
        self._uses_row_sums = not all(parameter.is_cpu for _, parameter in tracked.parameters())

    def compute(self) -> int:
        """Return a nonzero hash of the optimizers' state tensors.

        No other thread may modify them during the call.

        Raises:
            StateError: If the state cannot be serialized.
        """
        captured = capture(self._tracked.items, self._tracked.items_to_save(), gradients=False)
        paths = (stored.path for stored in captured.description.tensors)
        return self.compute_for(dict(zip(paths, captured.tensors, strict=True)))

    def compute_for(self, tensors: Tensors) -> int:
        """Return the hash of a state's optimizer tensors, as `compute` would after loading them."""
        selected = [tensor for path, tensor in tensors.items() if path.startswith(self._prefixes)]
        total_bytes = sum(tensor.nbytes for tensor in selected)
        parts = (_flat_bytes(tensor.contiguous()) for tensor in selected)
        if self._uses_row_sums:
            return hash_bytes(row_sums(part, total_bytes=total_bytes) for part in parts)
        return hash_bytes(parts)


def _host_bytes(tensor: torch.Tensor) -> memoryview:
    if tensor.dtype in _FAST_PATH_DTYPES and tensor.is_contiguous() and tensor.numel():
        return tensor.numpy(force=True).data  # This fast path avoids the conversions below.
    return _flat_bytes(tensor).numpy().data


def _flat_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes on its device, in memory order if the tensor is dense."""
    plain = tensor.detach()
    if plain.numel() == 0:
        return torch.empty(0, dtype=torch.uint8, device=HOST)
    if plain.is_conj() or plain.is_neg():
        plain = plain.resolve_conj().resolve_neg()
    order = _memory_order(plain)
    plain = plain.contiguous() if order is None else plain.permute(order)
    # `view(-1)` would keep any stride of a single element, which a view as bytes rejects.
    return plain.as_strided((plain.numel(),), (1,)).view(torch.uint8)


def _memory_order(tensor: torch.Tensor) -> list[int] | None:
    """Return the dimensions of a dense, non-contiguous tensor by descending stride, or None."""
    if tensor.is_contiguous():
        return None
    strides = tensor.stride()
    order = sorted(
        range(tensor.dim()), key=lambda dim: (-strides[dim], tensor.shape[dim] == 1, dim)
    )
    return order if tensor.permute(order).is_contiguous() else None
