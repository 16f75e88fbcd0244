"""Serializes the items of a ``State`` to tensors and metadata, without affecting training."""

from __future__ import annotations

import dataclasses
import functools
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
from .encoded_item import EncodedItem
from .items import Items, accessors, is_rng, needs_object

_SUPPORTED_TYPES_HINT = (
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
    """Serialize values without copying their tensors.

    Args:
        items: The items of the ``State``.
        values: Some or all of these items, and further plain values.
        gradients: Whether to include gradients. Ring mode saves only between optimizer steps, and
            omits them.

    Raises:
        StateError: If a value cannot be serialized, or if reading it changes an optimizer. The
            message names it.
    """
    encoder = _ItemEncoder(items, values, gradients=gradients)
    with random_state.preserved(encoder.accelerator):  # A `state_dict()` may draw random numbers.
        # Modules come first. After an evaluation, FSDP2 shows unsharded parameters until
        # `state_dict()` is called, and `get_optimizer_state_dict` would not recognize them.
        modules_first = sorted(values, key=lambda name: not isinstance(values[name], nn.Module))
        for name in modules_first:
            with _rejecting_optimizer_initialization(name):
                try:
                    encoder.add(name, items.stand_in(values[name]))
                except StateError as error:
                    raise StateError(
                        f"State cannot save {name}: {error}", hint=_SUPPORTED_TYPES_HINT
                    ) from None
    return encoder.finish()


@contextmanager
def _rejecting_optimizer_initialization(name: str) -> Iterator[None]:
    """Raise ``StateError`` if the enclosed code creates an optimizer's state through ``step()``.

    ``get_optimizer_state_dict`` does that for an optimizer that has not stepped yet, which advances
    Adam's step count.
    """
    # The size of each optimizer's state before its first step. A wrapper's steps can be nested.
    initial_sizes: dict[int, int] = {}
    has_initialized = False

    def before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
        initial_sizes.setdefault(id(optimizer), len(optimizer.state))

    def after_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
        nonlocal has_initialized
        size = len(optimizer.state)
        has_initialized |= size != initial_sizes.get(id(optimizer), size)

    with (
        register_optimizer_step_pre_hook(before_step),
        register_optimizer_step_post_hook(after_step),
    ):
        yield
    if has_initialized:
        raise StateError(
            f"{name}.state_dict() called step() on an optimizer that has not been used yet, which "
            "changes training",
            hint=(
                "pass the optimizer itself to State, instead of an object that calls "
                "get_optimizer_state_dict()"
            ),
        )


class _ItemEncoder:
    """Serializes the items of a ``State`` and collects their tensors.

    Call :meth:`add` for each item, and then :meth:`finish`. Each item becomes an ``EncodedItem``,
    in which indices replace the tensors. Its kind determines how it is restored:

    * "module": By ``load_state_dict()``. Its extras are its ``module_extras``.
    * "object" and "generator": Through its :func:`accessors`.
    * "unstarted loader": As the state from which the loader will start.
    * "declared value": In place, because the script may refer to the very object that it has passed
      to ``State``. The extras of a parameter are its gradient.
    * "value": By replacing the item.
    """

    def __init__(self, items: Items, values: Mapping[str, Any], *, gradients: bool) -> None:
        self._items = items
        self._includes_gradients = gradients
        # This keeps the IDs below valid.
        self._container_tensors = items.contained_tensors(values)
        self._declared_indices = {
            id(tensor): index for index, tensor in self._container_tensors.items()
        }
        self.accelerator = items.device()
        # The path of a module's DTensor for each combination of a mesh and placements.
        self._templates: dict[Any, str] = {}
        self._grids: dict[str, ShardGrid] = {}
        # The index of a tied DTensor, by each of its further paths.
        self._aliases: dict[str, int] = {}
        self._encoded_items: dict[str, Any] = {}
        self._tensors: list[torch.Tensor] = []
        self._stored_tensors: list[StoredTensor] = []
        # The position of each tensor in `_tensors` and `_stored_tensors`, by its `identity`.
        self._indices: dict[Any, int] = {}
        self._optimizer_indices: list[int] = []

    def add(self, name: str, item: Any) -> None:
        deepspeed_items.reject_part_of_engine(name, item)
        first = len(self._stored_tensors)

        if isinstance(item, nn.Module):
            state = self._encode(item.state_dict(), name)
            extras = module_extras.read(item, gradients=self._includes_gradients)
            encoded = EncodedItem("module", state, self._encode(extras, name), has_extras=True)
        elif _torchdata_compat.is_unstarted_loader(item):
            state = self._encode(_torchdata_compat.pending_state(item), name)
            encoded = EncodedItem("unstarted loader", state)
        elif needs_object(item):
            state = self._encode(accessors(item).read(), name)
            encoded = EncodedItem("generator" if is_rng(item) else "object", state)
        else:
            encoded = self._encode_plain_value(name, item)

        if isinstance(item, torch.optim.Optimizer):
            self._optimizer_indices += range(first, len(self._stored_tensors))
        self._encoded_items[name] = encoded.to_stored()

    def finish(self) -> CapturedState:
        shards = filter(has_plain_data, map(local, self._items.parameters()))
        keys = map(identity, shards)
        parameters = tuple(self._indices[key] for key in keys if key in self._indices)
        stand_ins = {name: self._items.stand_in(item) for name, item in self._items.values.items()}
        modules = self._items.modules()
        parallel = tuple(name for name, module in modules.items() if is_parallel(module))

        description = Description(
            tensors=tuple(self._stored_tensors),
            items=self._encoded_items,
            parameters=parameters,
            grids=self._grids,
            aliases=self._aliases,
            optimizers=optimizers.describe(stand_ins),
            ddp_modules=parallel,
            configurations={name: config_files(module) for name, module in modules.items()},
        )
        return CapturedState(description, self._tensors, self._optimizer_indices, self._indices)

    def _encode_plain_value(self, name: str, value: Any) -> EncodedItem:
        state = self._encode(value, name, in_plain_container=not isinstance(value, torch.Tensor))
        is_original = name in self._items.originals and self._items.originals[name] is value
        if not is_original:
            return EncodedItem("value", state)
        if self._includes_gradients and _is_trainable(value):
            gradient = self._encode(value.grad, f"{name}.grad")
            return EncodedItem("declared value", state, gradient, has_extras=True)
        return EncodedItem("declared value", state)

    def _encode(self, value: Any, path: str, *, in_plain_container: bool = False) -> Any:
        # Storing the encoder would form a reference cycle, which would keep the gradients allocated
        # after `zero_grad`.
        collect = functools.partial(self._collect_tensor, in_plain_container=in_plain_container)
        return Encoder(collect).encode(value, path)

    def _collect_tensor(self, tensor: Any, path: str, *, in_plain_container: bool) -> int:
        """Collect a tensor and return its index, which tied tensors share."""
        if in_plain_container and _is_trainable(tensor):
            raise StateError(
                f"{path} is a parameter in a plain container, where its gradient would not be saved"
            )
        shard = local(tensor)
        check_tensor(shard, path)

        # The empty shards of different DTensors can have the same identity, but each needs its own
        # entry with its global shape.
        is_empty_shard = is_dtensor(tensor) and not shard.numel()
        key = path if is_empty_shard else identity(shard)
        index = self._indices.setdefault(key, len(self._stored_tensors))
        if index == len(self._stored_tensors):
            self._tensors.append(shard)
            self._stored_tensors.append(self._describe(tensor, shard, path))
        elif is_dtensor(tensor) and self._stored_tensors[index].sharded_like:
            self._aliases[path] = index
        return index

    def _describe(self, tensor: Any, shard: torch.Tensor, path: str) -> StoredTensor:
        optional_fields = self._sharding(tensor, path) if is_dtensor(tensor) else {}
        if id(tensor) in self._declared_indices:
            optional_fields["declared_index"] = self._declared_indices[id(tensor)]
        return StoredTensor(
            path,
            dtype_name(shard.dtype),
            tuple(shard.shape),
            shard.device.type,
            shard.nbytes,
            device_offset=devices.offset(shard.device, self.accelerator),
            **optional_fields,
        )

    def _sharding(self, tensor: Any, path: str) -> dict[str, Any]:
        """Return the fields of ``StoredTensor`` that locate a shard.

        A mesh cannot be saved, so they name a module's DTensor that has the same sharding.
        """
        if not self._templates:
            self._templates = {
                (sharded.device_mesh, sharded.placements): name
                for name, sharded in self._items.sharded_tensors()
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


def _is_trainable(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.requires_grad and value.is_leaf


def identity(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tied tensors, even if they are distinct objects."""
    # Addresses would not do, because empty tensors and those of some devices have none.
    return (
        tensor.untyped_storage(),
        tensor.storage_offset(),
        tensor.shape,
        tensor.stride(),
        tensor.dtype,
        tensor.is_conj(),
        tensor.is_neg(),
    )
