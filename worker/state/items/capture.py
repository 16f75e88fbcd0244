"""Serializes the items to tensors and metadata without affecting training, and gives advice."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple

import torch
from torch import nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from reknit._utils.errors import OWN_RESUME_HINT, StateError
from reknit._utils.formatting import format_count, format_names
from reknit.checkpoint.codec import Encoder, check_tensor, dtype_name, has_plain_data
from reknit.checkpoint.description import Description, ShardGrid, StoredTensor
from reknit.worker.device.checksums import checksums
from reknit.worker.state.snapshots.contents import CapturedState
from reknit.worker.state.tensors.dtensors import (
    device_offset,
    identity,
    is_dtensor,
    local,
    own_block,
    shard_grid,
    shard_identity,
    sharding,
)

from . import _compat, optimizers, random_state
from .frameworks import reject_part_of_engine
from .items import Items, accessors, is_rng, needs_object, walk
from .modules import config_files, is_parallel, read_extras

# Applied gradients are reported from this share of a snapshot. With AdamW, they make up a quarter.
_MIN_STALE_SHARE = 0.1
_MIN_STALE_BYTES = 2**20  # Copying less takes no measurable time.
# With `--attach`, the objects come from a Trainer, whose user may only be able to change settings.
_OBJECT_HINT = (
    "choose another optimizer, model or callback, whose state_dict() contains only plain tensors, "
    f"arrays, numbers, strings, and containers of these; or {OWN_RESUME_HINT}"
)
_PLAIN_VALUE_HINT = (
    "State accepts objects with state_dict() and load_state_dict(), random generators, tensors, "
    "arrays, numbers, strings, and containers of these; add objects to a container before the "
    "loop, and pass a parameter as a separate item"
)


class EncodedItem(NamedTuple):
    """An entry of ``Description.items``, which omits ``extras`` if there are none."""

    # A "declared value" is a plain value that is still the object that was passed to `State`.
    kind: Literal["module", "object", "unstarted loader", "generator", "value", "declared value"]
    state: Any
    # A module has its extras here. A parameter has "grad", and a container has "origins", which
    # maps the keys of its parts to their entries in `Items.containers`.
    extras: Any = None


def capture(items: Items, values: Mapping[str, Any], *, gradients: bool = True) -> CapturedState:
    """Serialize ``values``, which are some of the items and further plain values.

    The result shares memory with the live tensors. A ``state_dict()`` may run collectives, so all
    ranks must capture the same names in the same order. Raises ``StateError`` with the name of a
    value that cannot be saved.
    """
    items.prepare_capture()
    collector = _Collector(items, values)
    encoded = {}
    optimizer_tensors: list[int] = []
    with random_state.preserved(collector.accelerator):  # A `state_dict()` may draw numbers.
        # Modules are first. After an evaluation, FSDP2 shows unsharded parameters until
        # `state_dict()` is called, and `get_optimizer_state_dict` would not recognize them.
        for name in sorted(values, key=lambda name: not isinstance(values[name], nn.Module)):
            item = items.stand_in(values[name])
            reject_part_of_engine(name, item)
            first_index = len(collector.tensors)
            with _reading(name, item):
                encoded[name] = collector.encode(name, item, gradients=gradients)
            if isinstance(item, torch.optim.Optimizer):
                optimizer_tensors += range(first_index, len(collector.tensors))

    indices = collector.indices
    modules = items.modules()
    description = Description(
        tensors=tuple(collector.stored),
        items=encoded,
        parameters=tuple(
            indices[key] for key in map(shard_identity, items.parameters()) if key in indices
        ),
        grids=collector.grids,
        aliases=collector.aliases,
        optimizers=optimizers.describe(dict(zip(items.values, items, strict=True))),
        ddp_modules=tuple(name for name in modules if is_parallel(modules[name])),
        configurations={name: config_files(modules[name]) for name in modules},
        replaced=items.loop_starts.replaced(items.places),
    )
    return CapturedState(description, collector.tensors, optimizer_tensors, indices)


def serialization_problem(value: object, path: str) -> str | None:
    """Return why a value cannot be part of an object's saved state, or None."""

    def check(tensor: torch.Tensor, tensor_path: str) -> int:
        check_tensor(local(tensor), tensor_path)
        return 0

    try:
        Encoder(check, flatten=True).encode(value, path)
    except StateError as error:
        return str(error)
    return None


@contextmanager
def _reading(name: str, item: object) -> Iterator[None]:
    """Name the item in errors, and reject a ``state_dict()`` that initializes an optimizer.

    ``get_optimizer_state_dict`` does that through ``step()``, which advances Adam's step count.
    The hooks are global, because the optimizer may be hidden inside any object.
    """
    sizes: dict[int, set[int]] = {}

    def record_size(optimizer: torch.optim.Optimizer, *_: object) -> None:
        sizes.setdefault(id(optimizer), set()).add(len(optimizer.state))

    try:
        with (
            register_optimizer_step_pre_hook(record_size),
            register_optimizer_step_post_hook(record_size),
        ):
            yield
    except StateError as error:
        hint = _OBJECT_HINT if needs_object(item) else _PLAIN_VALUE_HINT
        raise StateError(f"reknit cannot save {name}: {error}", hint=hint) from None
    if any(len(seen) > 1 for seen in sizes.values()):
        raise StateError(
            f"{name}.state_dict() called step() on an optimizer that has not been used yet, which "
            "changes training",
            hint="pass the optimizer itself to State, instead of an object that calls "
            "get_optimizer_state_dict()",
        )


class _Collector:
    """Numbers and describes the distinct tensors of one capture.

    It must not be in a reference cycle, which would keep gradients allocated after ``zero_grad()``.
    """

    def __init__(self, items: Items, names: Iterable[str]) -> None:
        self._items = items
        self._contained = {
            tensor: index for index, tensor in items.contained_tensors(names).items()
        }
        self._origins = {id(container): path for path, container in items.containers.items()}
        self.accelerator = items.device()
        self.tensors: list[torch.Tensor] = []
        self.stored: list[StoredTensor] = []
        self.indices: dict[Any, int] = {}
        self.aliases: dict[str, int] = {}
        self.grids: dict[str, ShardGrid] = {}

    def encode(self, name: str, item: Any, *, gradients: bool) -> list[Any]:
        """Collect the tensors of an item, and return the fields of its ``EncodedItem``."""
        encode = functools.partial(Encoder(self._add).encode, path=name)
        if isinstance(item, nn.Module):
            return [
                "module",
                encode(item.state_dict()),
                encode(read_extras(item, gradients=gradients)),
            ]
        if _compat.is_unstarted_loader(item):
            # Its `state_dict()` would create an iterator, which draws a seed and fixes the order.
            return ["unstarted loader", encode(_compat.pending_state(item))]
        if needs_object(item):
            # Only an object can load a wrapper subclass that is built from its inner tensors.
            # Weights and plain values are identified by their memory, which a wrapper lacks.
            state = Encoder(self._add, flatten=True).encode(accessors(item).read(), name)
            return ["generator" if is_rng(item) else "object", state]

        originals = self._items.originals
        is_original = name in originals and originals[name] is item
        fields = ["declared value" if is_original else "value", encode(item)]
        extras: dict[str, Any] = {}
        for keys, part in walk(item, name):
            if id(part) in self._origins:
                extras.setdefault("origins", {})[repr(keys)] = self._origins[id(part)]
            elif isinstance(part, torch.Tensor) and part.requires_grad and part.is_leaf:
                if part is not item:
                    raise StateError(
                        f"{'.'.join(map(str, keys))} is a parameter in a plain container, where "
                        "its gradient would not be saved"
                    )
                if gradients:
                    extras["grad"] = part.grad
        return [*fields, encode(extras)] if extras else fields

    @functools.cached_property
    def _templates(self) -> dict[Any, str]:
        """The path of a module's DTensor for each sharding, because a mesh cannot be saved."""
        return {sharding(tensor): path for path, tensor in self._items.sharded_tensors()}

    def _add(self, tensor: torch.Tensor, path: str) -> int:
        shard = local(tensor)
        check_tensor(shard, path)
        is_sharded = is_dtensor(tensor)
        # The empty shards of different DTensors can have the same identity, but each needs its own
        # entry with its global shape.
        key = path if is_sharded and not shard.numel() else identity(shard)
        index = self.indices.setdefault(key, len(self.tensors))
        if index < len(self.tensors):
            if is_sharded and self.stored[index].sharded_like:
                self.aliases[path] = index
            return index

        fields: dict[str, Any] = {"device_offset": device_offset(shard.device, self.accelerator)}
        if shard.is_cpu and shard.is_pinned():
            fields["is_pinned"] = True
        if tensor in self._contained:
            fields["declared_index"] = self._contained[tensor]
        if is_sharded:
            template = self._templates.get(sharding(tensor))
            if template is None:
                raise StateError(
                    f"{path} is a DTensor, and no declared module has one with the same mesh and "
                    "placements"
                )
            if template not in self.grids:
                self.grids[template] = shard_grid(tensor)
            fields.update(
                global_shape=tuple(tensor.shape),
                global_offset=own_block(tensor).offset,
                sharded_like=template,
            )
        self.tensors.append(shard)
        dtype = dtype_name(shard.dtype)
        self.stored.append(
            StoredTensor(path, dtype, tuple(shard.shape), shard.device.type, shard.nbytes, **fields)
        )
        return index


def describe_stale(applied: Iterable[torch.Tensor], captured: CapturedState) -> str | None:
    """Return advice if gradients that were already applied are a large part of a snapshot."""
    stale = sum(local(grad).nbytes for grad in applied if shard_identity(grad) in captured.indices)
    total = sum(tensor.nbytes for tensor in captured.tensors)
    if stale < max(_MIN_STALE_BYTES, _MIN_STALE_SHARE * total):
        return None
    return (
        f"gradients that the optimizer has already applied make up {100 * stale / total:.0f} % of "
        "each snapshot and checkpoint; unless the script uses them later, call "
        "optimizer.zero_grad() directly after optimizer.step() (in Lightning, at the end of the "
        "optimizer_step hook)"
    )


def describe_unsaved(items: Items, captured: CapturedState) -> str | None:
    """Return a warning if a capture has neither the memory nor a copy of a trained parameter."""
    storages = {tensor.untyped_storage() for tensor in captured.tensors}
    shards = {}
    for path, parameter in optimizers.undeclared_parameters(items.values).items():
        shard = local(parameter)
        is_trained = parameter.requires_grad and has_plain_data(shard) and shard.numel()
        if is_trained and shard.untyped_storage() not in storages:
            shards[f"{path} of shape {list(parameter.shape)}"] = shard
    # A copy may be on another device, and checksums depend on the device.
    shapes = {shard.shape for shard in shards.values()}
    copies = [checksums([tensor.cpu()]) for tensor in captured.tensors if tensor.shape in shapes]
    unsaved = [name for name in shards if checksums([shards[name].cpu()]) not in copies]
    if not unsaved:
        return None
    return (
        f"warning: an optimizer updates {format_count(len(unsaved), 'parameter')} that State does "
        f"not save, and that a restart would reset: {format_names(unsaved, 3)}; pass each such "
        f"parameter or its module to State, or {OWN_RESUME_HINT}"
    )
