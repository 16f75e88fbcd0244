"""Serializes the items of a ``State`` to a list of tensors plus metadata, without affecting training."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from reknit._utils.errors import StateError
from reknit.checkpoint.description import Description, ShardGrid, StoredTensor
from reknit.checkpoint.formats.model_config import config_files, is_parallel
from reknit.checkpoint.formats.non_tensor_codec import (
    Encoder,
    check_tensor,
    dtype_name,
    has_plain_data,
)
from reknit.worker.state.adapters import _torchdata_compat, deepspeed_items
from reknit.worker.state.tensors import devices, module_extras
from reknit.worker.state.tensors.dtensors import is_dtensor, local, shard_grid, shard_offset

from . import optimizers, random_state
from .items import Items, accessors, is_generator, needs_object

_HINT = (
    "State accepts objects with state_dict() and load_state_dict(), random generators, tensors, "
    "arrays, numbers, strings, and containers of plain values; pass each module or optimizer "
    "under a name of its own"
)


@dataclasses.dataclass(frozen=True, slots=True)
class CapturedState:
    """The serialized items of a ``State``, and the live tensors that they refer to by index."""

    description: Description  # Its tensors have no checksums and no locations yet.
    tensors: list[torch.Tensor]
    optimizer_tensors: list[int]  # The indices of the tensors that belong to optimizers.
    indices: Mapping[Any, int]  # The index of each tensor, by its `identity`.
    checksums: list[int] | None = None  # Those of the tensors, if they have already been computed.


def capture(items: Items, values: Mapping[str, Any], *, gradients: bool = True) -> CapturedState:
    """Serialize ``values``, which are some or all of ``items`` and further plain values, without copying tensors.

    Ring mode omits the ``gradients``, because it saves only between two optimizer steps.

    Raises:
        StateError: If a value cannot be serialized, or if reading it changes an optimizer. The
            message names it.
    """
    encoder = _ItemEncoder(items, values, gradients=gradients)
    with random_state.preserved(encoder.accelerator):  # A `state_dict()` may draw random numbers.
        # Modules come first. After an evaluation, FSDP2 shows unsharded parameters until
        # `state_dict()` is called, and `get_optimizer_state_dict` would not recognize them.
        for name, item in sorted(
            values.items(), key=lambda entry: not isinstance(entry[1], nn.Module)
        ):
            with _rejecting_optimizer_initialization(name):
                try:
                    encoder.add(name, items.stand_in(item))
                except StateError as error:
                    raise StateError(f"State cannot save {name}: {error}", hint=_HINT) from None
    return encoder.finish()


@contextmanager
def _rejecting_optimizer_initialization(name: str) -> Iterator[None]:
    """Raise ``StateError`` if the enclosed code creates the state of an optimizer by calling its ``step()``.

    ``get_optimizer_state_dict`` does that for an optimizer that has not stepped yet, which advances
    Adam's step count.
    """
    sizes: list[int] = []

    def record(optimizer: torch.optim.Optimizer, *_: object) -> None:
        sizes.append(len(optimizer.state))

    with register_optimizer_step_pre_hook(record), register_optimizer_step_post_hook(record):
        yield
    if sizes[::2] != sizes[1::2]:
        raise StateError(
            f"{name}.state_dict() called step() on an optimizer that has not been used yet, which "
            "changes training",
            hint=(
                "pass the optimizer itself to State, instead of an object that calls "
                "get_optimizer_state_dict()"
            ),
        )


class _ItemEncoder:
    """Serializes the items of a ``State`` and collects their tensors."""

    def __init__(self, items: Items, values: Mapping[str, Any], *, gradients: bool) -> None:
        self._items = items
        self._gradients = gradients
        self._contained = items.contained_tensors(values)  # This keeps the IDs below valid.
        self._declared_indices = {id(tensor): index for index, tensor in self._contained.items()}
        self.accelerator = items.accelerator()
        self._templates: dict[Any, str] = {}
        self._grids: dict[str, ShardGrid] = {}
        self._aliases: dict[str, int] = {}
        self._coded: dict[str, Any] = {}
        self._tensors: list[torch.Tensor] = []
        self._stored: list[StoredTensor] = []
        self._indices: dict[Any, int] = {}
        self._optimizer_indices: list[int] = []
        self._in_plain_container = False

    def add(self, name: str, item: Any) -> None:
        deepspeed_items.reject_part_of_engine(name, item)
        first = len(self._stored)
        self._in_plain_container = False
        if isinstance(item, nn.Module):
            state = self._encode(item.state_dict(), name)
            coded = [
                "module",
                state,
                self._encode(module_extras.read(item, gradients=self._gradients), name),
            ]
        elif _torchdata_compat.is_unstarted_loader(item):
            coded = ["unstarted loader", self._encode(_torchdata_compat.pending_state(item), name)]
        elif needs_object(item):
            coded = [
                "generator" if is_generator(item) else "object",
                self._encode(accessors(item).read(), name),
            ]
        else:
            is_declared = name in self._items.declared and self._items.declared[name] is item
            self._in_plain_container = not isinstance(item, torch.Tensor)
            coded = ["declared value" if is_declared else "value", self._encode(item, name)]
            if (
                self._gradients
                and is_declared
                and isinstance(item, torch.Tensor)
                and item.requires_grad
                and item.is_leaf
            ):
                coded.append(self._encode(item.grad, f"{name}.grad"))
        if isinstance(item, torch.optim.Optimizer):
            self._optimizer_indices += range(first, len(self._stored))
        self._coded[name] = coded

    def finish(self) -> CapturedState:
        shards = filter(has_plain_data, map(local, self._items.parameters()))
        parameters = [self._indices.get(identity(shard)) for shard in shards]
        modules = self._items.modules()
        description = Description(
            tensors=tuple(self._stored),
            items=self._coded,
            parameters=tuple(index for index in parameters if index is not None),
            grids=self._grids,
            aliases=self._aliases,
            optimizers=optimizers.describe(
                {name: self._items.stand_in(one) for name, one in self._items.values.items()}
            ),
            parallel=tuple(name for name, module in modules.items() if is_parallel(module)),
            configurations={name: config_files(module) for name, module in modules.items()},
        )
        return CapturedState(description, self._tensors, self._optimizer_indices, self._indices)

    def _encode(self, value: Any, path: str) -> Any:
        # Storing the encoder would form a reference cycle, which would keep the gradients allocated
        # after `zero_grad`.
        return Encoder(self._take).encode(value, path)

    def _take(self, tensor: Any, path: str) -> int:
        if self._in_plain_container and tensor.requires_grad and tensor.is_leaf:
            raise StateError(
                f"{path} is a parameter in a plain container, where its gradient would not be saved"
            )
        shard = local(tensor)
        check_tensor(shard, path)
        key = path if is_dtensor(tensor) and not shard.numel() else identity(shard)
        index = self._indices.setdefault(key, len(self._stored))
        if index == len(self._stored):
            self._tensors.append(shard)
            self._stored.append(
                StoredTensor(
                    path,
                    dtype_name(shard.dtype),
                    tuple(shard.shape),
                    shard.device.type,
                    shard.nbytes,
                    declared_index=self._declared_indices.get(id(tensor), -1),
                    device_offset=devices.offset(shard.device, self.accelerator),
                    **(self._sharding(tensor, path) if is_dtensor(tensor) else {}),
                )
            )
        elif is_dtensor(tensor) and self._stored[index].sharded_like:
            self._aliases[path] = index
        return index

    def _sharding(self, tensor: Any, path: str) -> dict[str, Any]:
        if not self._templates:
            self._templates = {
                (one.device_mesh, one.placements): name
                for name, one in self._items.sharded_tensors()
            }
        template = self._templates.get((tensor.device_mesh, tensor.placements))
        if template is None:
            raise StateError(
                f"{path} is a DTensor, and no declared module has one with the same mesh and "
                "placements"
            )
        if template not in self._grids:
            self._grids[template] = shard_grid(tensor)
        return {
            "global_shape": tuple(tensor.shape),
            "global_offset": shard_offset(tensor),
            "sharded_like": template,
        }


def identity(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tied tensors, which ``state_dict()`` returns as distinct objects."""
    # Addresses would not do, because empty tensors and those of some devices have none.
    view = (
        tensor.storage_offset(),
        tensor.shape,
        tensor.stride(),
        tensor.dtype,
        tensor.is_conj(),
        tensor.is_neg(),
    )
    return tensor.untyped_storage(), *view
