"""A digest of the weights that a step is computed with, taken every step; equal bits have equal digests.

What is digested: every parameter of the tracked modules, and their buffers as they were before the step (forward has
changed the live ones). Tensors are read where they lie, in a fixed order, without a copy and without the GIL; on a GPU
they are copied to the host first.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import xxhash

from reknit.checkpoint.formats.non_tensor_codec import dtype_named
from reknit.checkpoint.tensor_layout import Layout

from .serialization import capture
from .tracked import Tracked

Named = tuple[str, torch.Tensor]
_Known = tuple[torch.Tensor, int, memoryview]
"""A parameter, where it lay, and its bytes there."""

_AS_THEY_ARE = frozenset({torch.float32, torch.int64, torch.bool})
SPOTS = 8
_SPOT = 64
"""Bytes that are looked at in each."""


class WeightsDigest:
    """Digests parameters and buffers.

    Args:
        look: returns (parameters, names) if they are others now than they were, else None.
    """

    def __init__(
        self,
        parameters: Sequence[Named],  # (name, parameter), in a fixed order; those of the layout
        names: Sequence[str] = (),  # names of the buffers, in the order in which `buffers` returns them
        buffers: Callable[[], Sequence[torch.Tensor]] = tuple,  # the buffers' values before the step
        look: Callable[[], tuple[Sequence[Named], Sequence[str]] | None] = lambda: None,
    ) -> None:
        self._buffers = buffers
        self._look = look
        self._take_in(parameters, names)

    def renew(self) -> None:
        """Look whether modules have come or gone (main thread)."""
        found = self._look()
        if found is not None:
            self._take_in(*found)

    def _take_in(self, parameters: Sequence[Named], names: Sequence[str]) -> None:
        self.parameters = [parameter for _, parameter in parameters]
        self._names = [*(name for name, _ in parameters), *names]
        self._known: list[_Known] = [(parameter, 0, memoryview(b"")) for parameter in self.parameters]

    def take(self) -> int:
        """Return the digest of the present values, never 0. Main thread, or while nothing changes them."""
        hasher = xxhash.xxh3_64()
        known = self._known
        for number, (parameter, at, raw) in enumerate(known):
            if at != parameter.data_ptr() or not at:
                raw = _view(known, number, parameter)  # noqa: PLW2901
            hasher.update(raw)
        for buffer in self._buffers():
            hasher.update(_raw(buffer))
        return hasher.intdigest() or 1

    def sketch(self) -> int:
        """Return eight bytes, each from another place of the trained parameters, never 0; after `take`.

        A bit that flips changes one of them at most; a script that steps its optimizer otherwise changes nearly all.
        """
        trained = [raw for parameter, _, raw in self._known if parameter.requires_grad and len(raw)]
        found = bytearray(SPOTS)
        for spot in range(SPOTS if trained else 0):
            raw = trained[spot * len(trained) // SPOTS]
            at = len(raw) // SPOTS * spot // _SPOT * _SPOT
            found[spot] = xxhash.xxh3_64_intdigest(raw[at : at + _SPOT]) & 0xFF
        return int.from_bytes(found) or 1

    def of(self, layout: Layout, memory: memoryview) -> int:
        """Return the digest of a copied state: what `take` would return where these bits are loaded.

        Raises:
            KeyError: the copy lacks one of the tensors.
        """
        return self.reader()(layout, memory)

    def reader(self) -> Callable[[Layout, memoryview], int]:
        """What is `of` now, also once modules have come or gone."""
        named = list(zip(self._names, (*self.parameters, *self._buffers()), strict=True))
        return lambda layout, memory: _digest_of(named, layout, memory)


def _digest_of(named: Sequence[Named], layout: Layout, memory: memoryview) -> int:
    entries = {entry.path: entry for entry in layout.entries}
    flat = torch.frombuffer(memory, dtype=torch.uint8) if layout.total else _nothing()
    hasher = xxhash.xxh3_64()
    for name, live in named:
        entry = entries[name]
        part = flat[entry.offset : entry.offset + entry.size].view(dtype_named(entry.dtype)).view(entry.shape)
        order = _order(live)
        hasher.update(_raw(part if order is None else part.permute(order).contiguous()))
    return hasher.intdigest() or 1


def _view(known: list[_Known], number: int, parameter: torch.Tensor) -> memoryview:
    flat = _flat(parameter)
    raw = flat.numpy().data
    if flat.numel() and flat.data_ptr() == parameter.data_ptr():  # no copy: true for as long as it lies there
        known[number] = (parameter, parameter.data_ptr(), raw)
    return raw


class OptimizerDigest:
    """Digests the tensors of all tracked optimizers' states; live, and in a copy of the state."""

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._prefixes = tuple(f"{n}." for n, o in tracked.others.items() if isinstance(o, torch.optim.Optimizer))

    def take(self) -> int:
        """Return the digest of the present values, never 0. Main thread, or while nothing changes them.

        Raises:
            StateError: something in the state cannot travel.
        """
        captured = capture(self._tracked)
        hasher = xxhash.xxh3_64()
        for entry, tensor in zip(captured.layout.entries, captured.tensors, strict=True):
            if entry.path.startswith(self._prefixes):
                hasher.update(_flat(tensor.contiguous()).numpy().data)
        return hasher.intdigest() or 1

    def of(self, layout: Layout, memory: memoryview) -> int:
        """Return the digest of a copied state: what `take` would return where these bits are loaded."""
        hasher = xxhash.xxh3_64()
        for entry in layout.entries:
            if entry.path.startswith(self._prefixes):
                hasher.update(memory[entry.offset : entry.offset + entry.size])
        return hasher.intdigest() or 1


def _raw(tensor: torch.Tensor) -> memoryview:
    if tensor.dtype in _AS_THEY_ARE and tensor.is_contiguous() and tensor.numel():
        return tensor.numpy(force=True).data  # a fifth of the time, for each buffer in each step
    return _flat(tensor).numpy().data


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    """The bytes of a tensor, in the order in which they lie if they lie without gaps."""
    plain = tensor.detach()
    if plain.numel() == 0:
        return _nothing()
    if plain.is_conj() or plain.is_neg():
        plain = plain.resolve_conj().resolve_neg()
    if plain.device.type != "cpu":
        plain = plain.cpu()
    order = _order(plain)
    plain = plain.contiguous() if order is None else plain.permute(order)
    return plain.view(-1).view(torch.uint8)


def _nothing() -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device="cpu")


def _order(tensor: torch.Tensor) -> list[int] | None:
    """Dimensions by falling stride if the tensor lies without gaps in another order than its shape's, else None."""
    if tensor.is_contiguous():
        return None
    strides = tensor.stride()
    order = sorted(range(tensor.dim()), key=lambda d: (-strides[d], tensor.shape[d] == 1, d))
    return order if tensor.permute(order).is_contiguous() else None
