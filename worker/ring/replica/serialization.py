"""Lays out a captured ``State`` in one flat buffer, and loads it from there.

captured = capture(tracked)                     # On the training thread, between two steps.
write(captured, memory)                         # On any thread, while the tensors do not change.
load(tracked, captured.layout, memory)          # On a different worker, or after a restart.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
import torch
import xxhash

from reknit._utils.errors import StateError
from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor, decode, dtype_name
from reknit.checkpoint.formats.state_dicts import read_skeleton
from reknit.checkpoint.skeleton import RING, Skeleton
from reknit.checkpoint.tensor_layout import Layout
from reknit.worker.process import script_misuse
from reknit.worker.state.checkpoints.layout import FlatState, ReadRange, flat_layout
from reknit.worker.state.declared import capture as serializer
from reknit.worker.state.declared.restore import Restorer
from reknit.worker.state.tensors.tensor_bytes import raw

from .optimizer_metadata import check_order, has_same_groups, regroup
from .tracked import ROUNDS, Tracked, signature_line, signature_of

Memory = memoryview | bytearray | bytes

_STRUCTURE_HINT = (
    "either the state belongs to a different model, or the script added, replaced, pruned or "
    "parametrized a layer during training, which a new worker does not repeat; make such changes "
    "before ring.steps, and to prune later, call torch.nn.utils.prune.identity there (see "
    "docs/how-to/ring-recipes.md)"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Capture:
    """The layout of a serialized state, and the live tensors that belong to its entries."""

    layout: Layout  # The offset of each tensor in the buffer.
    tensors: tuple[torch.Tensor, ...]  # One live tensor, not a copy, for each entry.
    # For each entry, whether only the optimizer step modifies it, as for parameters and optimizer
    # state. Such a tensor can be copied during the forward and backward passes; buffers and user
    # objects cannot.
    steady: tuple[bool, ...]


def capture(tracked: Tracked) -> Capture:
    """Compute the layout of the tracked state.

    Raise `StateError` if a value is untracked or cannot be serialized.
    """
    tracked.check()
    if tracked.obstacle:
        raise StateError(tracked.obstacle)
    tensors = tracked.tensors()
    signature = signature_of(tensors)
    ring = {
        "initially_trained": tracked.built.trained,
        "initial_groups": tracked.built.groups,
        "caches": sorted(tracked.caches),
    }
    captured = serializer.capture(tracked.items, tracked.saved() | {RING: ring}, gradients=False)
    # The digests find a module tensor by its location, which is not always its key in
    # `state_dict()`.
    indices = (
        (captured.indices.get(serializer.identity(tensor)), name)
        for name, tensor in reversed(tensors)
    )
    names = {index: name for index, name in indices if index is not None}
    steady = {*captured.description.parameters, *captured.optimizer_tensors}
    return Capture(
        msgspec.structs.replace(flat_layout(captured.description, names), signature=signature),
        tuple(captured.tensors),
        tuple(index in steady for index in range(len(captured.tensors))),
    )


def load(tracked: Tracked, layout: Layout, data: Memory | ReadRange) -> None:
    """Load a serialized state into the tracked objects, so that they are bitwise identical to the saved ones.

    Parameters are copied in place, and ``.grad`` is unchanged.

    Raises:
        StateError: If the state does not match the objects. The message names the first difference.
        WireError: If the layout's metadata is corrupted.
    """
    skeleton = read_skeleton(layout)
    if RING not in skeleton.items:
        raise StateError(
            "the checkpoint was written in restart mode",
            hint="pass it to --init-from to start a new run from it",
        )
    names = _names_to_load(tracked, skeleton)
    _check_parameters(tracked, layout)
    saved = FlatState(
        skeleton, layout, data, has_accelerator=tracked.items.accelerator() is not None
    )
    restorer = Restorer(tracked.items, saved)
    ring = restorer.decode(skeleton.items[RING][1])
    for name, optimizer in tracked.others.items():
        if isinstance(optimizer, torch.optim.Optimizer) and name in skeleton.optimizers:
            groups = skeleton.optimizers[name].groups
            initial = ring["initial_groups"].get(name)
            if initial is not None and has_same_groups(initial, tracked.built.groups.get(name, [])):
                regroup(tracked, name, optimizer, groups)
            check_order(name, groups, tracked.groups()[name])
    # If the script now starts with other frozen parameters than the saved run did, its choice takes
    # precedence.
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
    """Return the saved items that this script loads.

    Raise `StateError` if it declares other objects.
    """
    here = set(tracked.saved())
    values = set(tracked.items.plain_values())
    # The accumulation schedule may be added or removed when a run is resumed.
    held = set(skeleton.declared) - ({ROUNDS} - here)
    objects = {name for name in held if skeleton.items[name][0] not in ("value", "declared value")}
    if objects - {ROUNDS} != here - values - {ROUNDS}:
        raise StateError(
            f"the saved state contains {sorted(held)}, but the script declares {sorted(here)}"
        )
    for name in sorted(values - held):
        script_misuse.warn_once(
            f"absent {name}", f"the saved state does not contain {name}, which keeps its value"
        )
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
    """Return a 64-bit xxh3 hash of all module and optimizer tensors.

    Identical replicas have the same hash.
    """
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
        # A NumPy view would prevent the forward pass from resizing the buffer.
        take(buffer.detach().clone(), name)
    for name, other in tracked.others.items():
        if optimizers and isinstance(other, torch.optim.Optimizer):
            Encoder(take).encode(other.state_dict(), name)
            # Optimizer state is indexed by parameter order.
            hasher.update(repr(tracked.groups()[name]).encode())
    return hasher.intdigest()


def differences(tracked: Tracked, layout: Layout) -> list[str]:
    """Describe the plain values in which the tracked objects differ from a saved state.

    Each entry is a sentence such as `opt.param_groups.0.lr is 0.2 here and 0.1 there`.
    """
    items = read_skeleton(layout).items
    states = {
        name: other.state_dict() for name, other in tracked.others.items()
    } | tracked.items.plain_values()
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
