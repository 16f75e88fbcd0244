"""Computes the digest of the weights that the workers compare in every step.

The digest covers all parameters of the tracked modules, and their buffers as they were before the
step's forward passes. CPU tensors are hashed in place, in a fixed order and without holding the
GIL. For a tensor on an accelerator, only its checksum is copied to the host and hashed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
import xxhash

from reknit.worker.process.accelerator import HOST, Downloads, hash_bytes
from reknit.worker.state.declared.capture import capture
from reknit.worker.state.tensors.checksums import download_row_sums, row_sums

from .tracked import Tracked

Named = tuple[str, torch.Tensor]
Tensors = Mapping[str, torch.Tensor]
"""The tensors of a training state, by their names in its layout.

Each may be a live tensor or a copy on the host.
"""
_Known = tuple[torch.Tensor, int, memoryview]
"""A cache entry for hashing a parameter: the parameter, its last known data pointer, and a view of
its bytes.
"""

_FAST_PATH_DTYPES = frozenset({torch.float32, torch.int64, torch.bool})
SPOTS = 8
_SPOT = 64
"""Number of bytes that `WeightsDigest.sketch` samples at each position."""


class WeightsDigest:
    """Computes digests of parameters and buffers.

    Args:
        find_changes: Returns the new (parameters, names) if the model's structure has changed, and
            None otherwise.
    """

    def __init__(
        self,
        # (name, parameter) pairs in the order of the serialized layout.
        parameters: Sequence[Named],
        # Names of the buffers, in the order in which `buffers` returns them.
        names: Sequence[str] = (),
        # Returns the buffers' values from before the step.
        buffers: Callable[[], Sequence[torch.Tensor]] = tuple,
        find_changes: Callable[[], tuple[Sequence[Named], Sequence[str]] | None] = lambda: None,
    ) -> None:
        self._buffers = buffers
        self._find_changes = find_changes
        # By tensor ID, between `start` and `take`.
        self._checksums: dict[int, torch.Tensor] | None = None
        self._set_tensors(parameters, names)

    def renew(self) -> None:
        """Refresh the list of tensors to hash if modules were added or removed.

        Call this from the training thread.
        """
        found = self._find_changes()
        if found is not None:
            self._set_tensors(*found)

    def _set_tensors(self, parameters: Sequence[Named], names: Sequence[str]) -> None:
        self.parameters = [parameter for _, parameter in parameters]
        self._names = [*(name for name, _ in parameters), *names]
        self._known: list[_Known] = [
            (parameter, 0, memoryview(b"")) for parameter in self.parameters
        ]

    def start(self, downloads: Downloads) -> None:
        """Start to download the checksums of the tensors on accelerators, for the next call of `take`."""
        tensors = [tensor for tensor in (*self.parameters, *self._buffers()) if not tensor.is_cpu]
        sums = download_row_sums([_flat(tensor) for tensor in tensors], downloads)
        self._checksums = {
            id(tensor): one.view(torch.uint8) for tensor, one in zip(tensors, sums, strict=True)
        }

    def take(self) -> int:
        """Return a nonzero hash of the parameters and buffers.

        No other thread may modify them during the call.
        """
        if self._checksums is None:
            self.start(downloads := Downloads())
            downloads.wait()
        checksums = self._checksums or {}
        self._checksums = None
        hasher = xxhash.xxh3_64()
        known = self._known
        for number, (parameter, at, _) in enumerate(known):
            if id(parameter) in checksums:
                known[number] = parameter, 0, checksums[id(parameter)].numpy().data
            elif at != parameter.data_ptr() or not at:
                known[number] = _view(parameter)
            hasher.update(known[number][2])
        for buffer in self._buffers():
            hasher.update(_raw(checksums.get(id(buffer), buffer)))
        return hasher.intdigest() or 1

    def sketch(self) -> int:
        """Return an 8-byte fingerprint in which each byte hashes a small region of the trainable parameters.

        It distinguishes two causes of a mismatch between workers: a flipped bit changes at most one
        byte, while a different optimizer update changes nearly all of them. The result is never 0.
        Call this after `take`.
        """
        trained = [
            (parameter, raw)
            for parameter, _, raw in self._known
            if parameter.requires_grad and len(raw)
        ]
        found = bytearray(SPOTS)
        for spot in range(SPOTS if trained else 0):
            parameter, raw = trained[spot * len(trained) // SPOTS]
            # One row sum covers many elements.
            size = _SPOT if parameter.is_cpu else torch.int64.itemsize
            at = len(raw) // SPOTS * spot // size * size
            found[spot] = xxhash.xxh3_64_intdigest(raw[at : at + size]) & 0xFF
        return int.from_bytes(found) or 1

    def reader(self) -> Callable[[Tensors], int]:
        """Return a function that hashes the weights of a state, as `take` would after loading that state.

        The function uses the current list of tensors, and raises `KeyError` if the state lacks one
        of them.
        """
        named = list(zip(self._names, (*self.parameters, *self._buffers()), strict=True))
        return lambda tensors: _digest_of(named, tensors)


def _digest_of(named: Sequence[Named], tensors: Tensors) -> int:
    total_bytes = sum(live.nbytes for _, live in named if not live.is_cpu)

    def summarize(tensor: torch.Tensor, live: torch.Tensor) -> torch.Tensor:
        order = _order(live)
        data = _flat((tensor if order is None else tensor.permute(order)).contiguous())
        return data if live.is_cpu else row_sums(data, total_bytes=total_bytes)

    return hash_bytes(summarize(tensors[name].detach(), live) for name, live in named)


def _view(parameter: torch.Tensor) -> _Known:
    flat = _flat(parameter)
    # A view, unlike a copy, is valid while the data pointer is unchanged.
    is_view = flat.numel() and flat.data_ptr() == parameter.data_ptr()
    return parameter, parameter.data_ptr() if is_view else 0, flat.numpy().data


class OptimizerDigest:
    """Computes the digest of all tracked optimizers' state tensors, either live or in a serialized state."""

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._prefixes = tuple(
            f"{n}." for n, o in tracked.others.items() if isinstance(o, torch.optim.Optimizer)
        )
        self._uses_checksums = not all(parameter.is_cpu for _, parameter in tracked.parameters())

    def take(self) -> int:
        """Return a nonzero hash of the optimizers' state tensors.

        No other thread may modify them during the call.

        Raises:
            StateError: If the state cannot be serialized.
        """
        captured = capture(self._tracked.items, self._tracked.saved(), gradients=False)
        paths = (stored.path for stored in captured.description.tensors)
        return self.of(dict(zip(paths, captured.tensors, strict=True)))

    def of(self, tensors: Tensors) -> int:
        """Return the hash of the optimizer tensors of a state, as `take` would after loading that state."""
        selected = [tensor for path, tensor in tensors.items() if path.startswith(self._prefixes)]
        total_bytes = sum(tensor.nbytes for tensor in selected)
        parts = (_flat(tensor.contiguous()) for tensor in selected)
        return hash_bytes(
            row_sums(part, total_bytes=total_bytes) if self._uses_checksums else part
            for part in parts
        )


def _raw(tensor: torch.Tensor) -> memoryview:
    if tensor.dtype in _FAST_PATH_DTYPES and tensor.is_contiguous() and tensor.numel():
        return tensor.numpy(force=True).data  # This fast path avoids the conversions below.
    return _flat(tensor).numpy().data


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes on its device, in memory order if the tensor is dense."""
    plain = tensor.detach()
    if plain.numel() == 0:
        return _empty()
    if plain.is_conj() or plain.is_neg():
        plain = plain.resolve_conj().resolve_neg()
    order = _order(plain)
    plain = plain.contiguous() if order is None else plain.permute(order)
    return plain.view(-1).view(torch.uint8)


def _empty() -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device=HOST)


def _order(tensor: torch.Tensor) -> list[int] | None:
    """Return the dimensions by descending stride if the tensor is dense but not contiguous, and None otherwise."""
    if tensor.is_contiguous():
        return None
    strides = tensor.stride()
    order = sorted(range(tensor.dim()), key=lambda d: (-strides[d], tensor.shape[d] == 1, d))
    return order if tensor.permute(order).is_contiguous() else None
