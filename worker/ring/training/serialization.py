"""Lays out a captured ``State`` in one flat buffer, and loads it from there.

captured = capture(tracked)                     # On the training thread, between two steps.
write(captured, memory)                         # On any thread, while the tensors do not change.
load(tracked, captured.layout, memory)          # On a different worker, or after a restart.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import msgspec
import torch
import xxhash

from reknit.checkpoint.formats import old_skeletons
from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor, decode, dtype_name, parse_dtype
from reknit.checkpoint.formats.skeleton import RING, Skeleton
from reknit.checkpoint.formats.state_dicts import read_skeleton
from reknit.checkpoint.tensor_layout import Entry, Layout
from reknit.runtime import _torch_compat
from reknit.runtime.errors import StateError
from reknit.worker.process import script_misuse
from reknit.worker.process.accelerator import HOST, checksum
from reknit.worker.state import capture as serializer
from reknit.worker.state.checkpoints.layout import FlatState, flat_layout
from reknit.worker.state.restore import Restorer
from reknit.worker.state.tensor_bytes import raw

from .optimizer_metadata import check_order, has_same_groups, regroup
from .tracked import ROUNDS, Tracked, signature_line

Memory = memoryview | bytearray | bytes

_COPY_TOGETHER = 64 * 1024 * 1024  # Bytes copied per call without the GIL.
_STRUCTURE_HINT = (
    "either the state belongs to a different model, or the script added, replaced, pruned or parametrized a layer "
    "during training, which a new worker does not repeat; make such changes before ring.steps, and to prune later, "
    "call torch.nn.utils.prune.identity there (see docs/how-to/ring-recipes.md)"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Capture:
    """The layout of a serialized state, and the live tensors that belong to its entries."""

    layout: Layout  # The offset of each tensor in the buffer.
    tensors: tuple[torch.Tensor, ...]  # One live tensor, not a copy, for each entry.
    # For each entry, whether only the optimizer step modifies it, as for parameters and optimizer state. Such a tensor
    # can be copied during the forward and backward passes; buffers and user objects cannot.
    steady: tuple[bool, ...]

    def by_path(self) -> dict[str, torch.Tensor]:
        """Return the tensors by their names in the layout."""
        return {entry.path: tensor for entry, tensor in zip(self.layout.entries, self.tensors, strict=True)}


def capture(tracked: Tracked) -> Capture:
    """Compute the layout of the tracked state. Raise `StateError` if a value is untracked or cannot be serialized."""
    tracked.check()
    if tracked.obstacle:
        raise StateError(tracked.obstacle)
    signature = tracked.signature()
    ring = {
        "initially_trained": tracked.built.trained,
        "initial_groups": tracked.built.groups,
        "caches": sorted(tracked.caches),
    }
    captured = serializer.capture(tracked.items, tracked.saved() | {RING: ring}, gradients=False)
    # The digests find a module tensor by its location, which is not always its key in `state_dict()`.
    locations = {serializer.identity(tensor): name for name, tensor in (*tracked.buffers(), *tracked.parameters())}
    keys = map(serializer.identity, captured.tensors)
    names = {index: locations[key] for index, key in enumerate(keys) if key in locations}
    steady = {*captured.description.parameters, *captured.optimizer_tensors}
    return Capture(
        msgspec.structs.replace(flat_layout(captured.description, names), signature=signature),
        tuple(captured.tensors),
        tuple(index in steady for index in range(len(captured.tensors))),
    )


def write(captured: Capture, memory: Memory, part: range | None = None) -> None:
    """Copy the captured tensors into ``memory``, and zero the padding.

    Args:
        part: The byte range of the serialized state to copy to the start of ``memory``. Defaults to the whole state.
    """
    part = range(captured.layout.total) if part is None else part
    flat = _flat(memory, len(part))
    if flat is None:
        return
    targets: list[torch.Tensor] = []
    sources: list[torch.Tensor] = []
    waiting = end = 0
    for entry, tensor in zip(captured.layout.entries, captured.tensors, strict=True):
        in_tensor, in_part = overlap(entry, part)
        target = flat[in_part]
        if not len(target):
            continue
        flat[end : in_part.start] = 0
        end = in_part.stop
        is_whole = len(target) == entry.size
        targets.append(_as_tensor(target, entry) if is_whole else target)
        sources.append(tensor if is_whole else _bytes(tensor)[in_tensor])
        waiting += len(target)
        if waiting >= _COPY_TOGETHER:
            _copy(targets, sources)
            targets, sources, waiting = [], [], 0
    flat[end:] = 0
    _copy(targets, sources)


def overlap(entry: Entry, part: range) -> tuple[slice, slice]:
    """Return the bytes that a tensor shares with a byte range of the state, as a slice of each."""
    first, end = max(entry.offset, part.start), min(entry.offset + entry.size, part.stop)
    if first >= end:
        return slice(0, 0), slice(0, 0)
    return slice(first - entry.offset, end - entry.offset), slice(first - part.start, end - part.start)


def views(layout: Layout, memory: Memory) -> dict[str, torch.Tensor]:
    """Return views of the tensors in a serialized state, by their names in the layout."""
    flat = _byte_tensor(memory)
    return {entry.path: _as_tensor(flat[entry.offset : entry.offset + entry.size], entry) for entry in layout.entries}


def as_copied(captured: Capture, memory: Memory, part: range) -> dict[str, torch.Tensor]:
    """Return the captured tensors by name, with those that `write` copied entirely replaced by views of their copies.

    A digest of the result verifies a partial copy against the digest of the whole state. The range cuts through at most
    two tensors. They are not replaced, and their copied bytes are compared with the originals instead.

    Raises:
        StateError: If that comparison fails.
    """
    tensors, flat = captured.by_path(), _byte_tensor(memory)
    for entry, tensor in zip(captured.layout.entries, captured.tensors, strict=True):
        in_tensor, in_part = overlap(entry, part)
        copy = flat[in_part]
        if len(copy) == entry.size:
            tensors[entry.path] = _as_tensor(copy, entry)
        elif len(copy) and not torch.equal(checksum(copy), checksum(_bytes(tensor)[in_tensor]).cpu()):
            raise StateError(f"{entry.path} changed while it was being copied, or the memory is faulty")
    return tensors


def load(tracked: Tracked, layout: Layout, memory: Memory) -> None:
    """Load a serialized state into the tracked objects, so that they are bitwise identical to the saved ones.

    Parameters are copied in place, and ``.grad`` is unchanged.

    Raises:
        StateError: If the state does not match the objects. The message names the first difference.
        WireError: If the layout's metadata is corrupted.
    """
    skeleton = read_skeleton(layout)
    if RING not in skeleton.items:
        raise StateError(
            "the checkpoint was written in restart mode", hint="pass it to --init-from to start a new run from it"
        )
    items = old_skeletons.unpack_values(skeleton.items, tracked.others, tracked.items.plain_values())
    skeleton = msgspec.structs.replace(skeleton, items=items)
    names = _names_to_load(tracked, skeleton)
    _check_parameters(tracked, layout)
    saved = FlatState(skeleton, layout, memory, has_accelerator=tracked.items.accelerator() is not None)
    restorer = Restorer(tracked.items, saved)
    ring = restorer.decode(items[RING][1])
    for name, optimizer in tracked.others.items():
        if isinstance(optimizer, torch.optim.Optimizer) and name in skeleton.optimizers:
            groups, initial = skeleton.optimizers[name].groups, ring["initial_groups"].get(name)
            if initial is not None and has_same_groups(initial, tracked.built.groups.get(name, [])):
                regroup(tracked, name, optimizer, groups)
            check_order(name, groups, tracked.groups()[name])
    # If the script now starts with other frozen parameters than the saved run did, its choice takes precedence.
    chosen = [
        (parameter, parameter.requires_grad)
        for name, parameter in tracked.parameters()
        if tracked.built.trained.get(name) != ring["initially_trained"].get(name)
    ]
    restorer.restore(names)
    for parameter, requires_grad in chosen:
        parameter.requires_grad_(requires_grad)
    tracked.caches = set(ring["caches"])


def _names_to_load(tracked: Tracked, skeleton: Skeleton) -> set[str]:
    """Return the saved items that this script loads. Raise `StateError` if it declares other objects."""
    here, values = set(tracked.saved()), set(tracked.items.plain_values())
    # The accumulation schedule may be added or removed when a run is resumed.
    held = set(skeleton.declared) - ({ROUNDS} - here)
    objects = {name for name in held if skeleton.items[name][0] not in ("value", "declared value")}
    if objects - {ROUNDS} != here - values - {ROUNDS}:
        raise StateError(f"the saved state contains {sorted(held)}, but the script declares {sorted(here)}")
    for name in sorted(values - held):
        script_misuse.warn_once(f"absent {name}", f"the saved state does not contain {name}, which keeps its value")
    return held


def _check_parameters(tracked: Tracked, layout: Layout) -> None:
    """Reject parameters that differ from the saved ones, which ``load_state_dict`` would cast or overwrite twice."""
    saved = {line.rpartition(" (")[0].rpartition(" ")[0]: line for line in layout.signature}
    parameters = dict(tracked.parameters())
    for name, parameter in parameters.items():
        check_tensor(parameter, name)
        if name not in saved:
            raise StateError(f"the saved state does not contain {name}", hint=_STRUCTURE_HINT)
        if (line := signature_line(name, parameter)) != saved[name]:
            here, there = (one.removeprefix(f"{name} ") for one in (line, saved[name]))
            raise StateError(f"{name} is {here} in the model, but {there} in the saved state")
    for place in tracked.places():
        if place.kind == "parameter" and place.name in saved and place.name not in parameters:
            how = "None" if place.tensor is None else "tied to a different parameter"
            raise StateError(f"{place.name} is {how} in the model, but not in the saved state")


def digest(tracked: Tracked, *, optimizers: bool = True) -> int:
    """Return a 64-bit xxh3 hash of all module and optimizer tensors. Identical replicas have the same hash."""
    hasher = xxhash.xxh3_64()

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        hasher.update(f"{dtype_name(tensor.dtype)} {tuple(tensor.shape)};".encode())
        hasher.update(raw(tensor).data)
        return 0

    for name, parameter in tracked.parameters():
        take(parameter, name)
    for name, buffer in tracked.buffers():
        check_tensor(buffer, name)
        take(buffer.detach().clone(), name)  # A NumPy view would prevent the forward pass from resizing the buffer.
    for name, other in tracked.others.items():
        if optimizers and isinstance(other, torch.optim.Optimizer):
            Encoder(take).encode(other.state_dict(), name)
            hasher.update(repr(tracked.groups()[name]).encode())  # Optimizer state is indexed by parameter order.
    return hasher.intdigest()


def _flat(memory: Memory, size: int) -> torch.Tensor | None:
    view = memoryview(memory).cast("B")
    if len(view) < size:
        raise StateError(f"the buffer has {len(view)} bytes, but the state needs {size}")
    if size == 0:
        return None  # torch.frombuffer rejects an empty buffer.
    if view.readonly:
        view = memoryview(bytearray(view[:size]))
    return torch.frombuffer(view, dtype=torch.uint8, count=size)


def _byte_tensor(memory: Memory) -> torch.Tensor:
    flat = _flat(memory, memoryview(memory).nbytes)
    return torch.empty(0, dtype=torch.uint8, device=HOST) if flat is None else flat


def _as_tensor(data: torch.Tensor, entry: Entry) -> torch.Tensor:
    return data.view(parse_dtype(entry.dtype)).view(entry.shape)


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return the serialized bytes of a nonempty tensor, on its device."""
    return tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1).view(torch.uint8)


def _copy(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    if targets:
        with torch.no_grad():
            _torch_compat.copy_all(targets, sources)


def differences(tracked: Tracked, layout: Layout) -> list[str]:
    """Describe the plain values in which the tracked objects differ from a saved state.

    Each entry is a sentence such as `opt.param_groups.0.lr is 0.2 here and 0.1 there`.
    """
    items = read_skeleton(layout).items
    states = {name: other.state_dict() for name, other in tracked.others.items()} | tracked.items.plain_values()
    found = []
    for name in filter(items.__contains__, states):
        theirs = dict(_scalars(decode(items[name][1], lambda _: torch.empty(0)), name))
        for path, mine in _scalars(states[name], name):
            there = theirs.get(path, mine)
            if type(there) is type(mine) and there != mine:
                found.append(f"{path} is {mine} here and {there} there")
    return found


def _scalars(value: Any, path: str) -> Iterator[tuple[str, bool | int | float | str]]:
    if isinstance(value, bool | int | float | str):
        yield path, value
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from _scalars(item, f"{path}.{key}")
    elif isinstance(value, list | tuple):
        for number, item in enumerate(value):
            yield from _scalars(item, f"{path}.{number}")


def weights_are_finite(layout: Layout, memory: memoryview, parameters: Collection[str], first: int = 0) -> bool:
    """Return False if a serialized parameter contains NaN or Inf, or a buffer contains NaN.

    Buffers may contain Inf, because attention masks often do.

    Args:
        parameters: The names of the parameters. All other module tensors are treated as buffers.
        first: The offset of ``memory`` in the serialized state, if it holds only a part. Only that part is checked.
    """
    modules = {line.rpartition(" (")[0].rpartition(" ")[0] for line in layout.signature}
    flat = _byte_tensor(memory)
    for entry in layout.entries:
        dtype = parse_dtype(entry.dtype)
        if entry.path not in modules or not (dtype.is_floating_point or dtype.is_complex) or dtype.itemsize < 2:
            continue
        _, in_part = overlap(entry, range(first, first + len(flat)))
        tensor = flat[in_part].view(dtype.to_real())
        # Checking the sum is much faster, but it can overflow, so a non-finite sum is confirmed elementwise.
        total = tensor.sum()
        if entry.path in parameters:
            if not torch.isfinite(total) and not torch.isfinite(tensor).all():
                return False
        elif torch.isnan(total) and torch.isnan(tensor).any():
            return False
    return True
