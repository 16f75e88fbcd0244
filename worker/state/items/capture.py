"""Serializes the items of a ``State`` to tensors and metadata, without affecting training.

An object is *declared* if the script has passed it to ``State``. An item's *stand-in* is the object
that is saved for it: an adapter for a DeepSpeed engine or its parts, and otherwise the item itself.
"""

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
from reknit.worker.state.items import _torchdata_compat, deepspeed_items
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

    The result shares memory with the live tensors, so the caller must copy or write them before
    training continues. An item's ``state_dict()`` may run collectives, so ranks that share a
    process group must capture the same names in the same order.

    Args:
        items: The items of the ``State``.
        values: Some or all of these items, and further plain values.
        gradients: Whether to include gradients. Ring mode saves only between optimizer steps, and
            omits them.

    Raises:
        StateError: If a value cannot be serialized, or if reading it changes an optimizer. The
            message names it.
        UsageError: If a part of a DeepSpeed engine is declared without the engine.
    """
    accelerator = items.device()
    collector = _TensorCollector(items, items.contained_tensors(values), accelerator)
    encoder = _ItemEncoder(items, collector, gradients=gradients)
    with random_state.preserved(accelerator):  # A `state_dict()` may draw random numbers.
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
    Adam's step count. The step is detected afterward, and is not undone. The hooks are global,
    because the optimizer may be hidden inside any object.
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
    """Converts each item of a ``State`` to an ``EncodedItem``, in which indices replace tensors.

    Call :meth:`add` for each item, and then :meth:`finish`. Discard the encoder after an exception.
    """

    def __init__(self, items: Items, collector: _TensorCollector, *, gradients: bool) -> None:
        self._items = items
        self._collector = collector
        self._includes_gradients = gradients
        self._encoded_items: dict[str, Any] = {}
        self._optimizer_indices: list[int] = []

    def add(self, name: str, item: Any) -> None:
        """Encode an item, and pass its tensors to the collector."""
        deepspeed_items.reject_part_of_engine(name, item)
        first_new_index = len(self._collector.tensors)

        if isinstance(item, nn.Module):
            state = self._encode(item.state_dict(), name)
            extras = module_extras.read(item, gradients=self._includes_gradients)
            encoded = EncodedItem("module", state, self._encode(extras, name), has_extras=True)
        elif _torchdata_compat.is_unstarted_loader(item):
            # Its `state_dict()` would create an iterator, which draws a seed and fixes the order.
            state = self._encode(_torchdata_compat.pending_state(item), name)
            encoded = EncodedItem("unstarted loader", state)
        elif needs_object(item):  # Its state can be loaded only into an existing object.
            state = self._encode(accessors(item).read(), name)
            encoded = EncodedItem("generator" if is_rng(item) else "object", state)
        else:
            encoded = self._encode_plain_value(name, item)

        if isinstance(item, torch.optim.Optimizer):
            self._optimizer_indices += range(first_new_index, len(self._collector.tensors))
        self._encoded_items[name] = encoded.to_stored()

    def finish(self) -> CapturedState:
        """Return the added items, with metadata about all modules and optimizers."""
        collector = self._collector
        shards = filter(has_plain_data, map(local, self._items.parameters()))
        keys = map(identity, shards)
        parameters = tuple(collector.indices[key] for key in keys if key in collector.indices)
        stand_ins = {name: self._items.stand_in(item) for name, item in self._items.values.items()}
        modules = self._items.modules()
        parallel = tuple(name for name, module in modules.items() if is_parallel(module))

        description = Description(
            tensors=tuple(collector.stored_tensors),
            items=self._encoded_items,
            parameters=parameters,
            grids=collector.grids,
            aliases=collector.aliases,
            optimizers=optimizers.describe(stand_ins),
            ddp_modules=parallel,
            configurations={name: config_files(module) for name, module in modules.items()},
        )
        return CapturedState(
            description, collector.tensors, self._optimizer_indices, collector.indices
        )

    def _encode_plain_value(self, name: str, value: Any) -> EncodedItem:
        """Encode a value that has no ``state_dict()``.

        If it is still the object that was passed to ``State``, the script may refer to it. The kind
        "declared value" then makes a restore update it in place.
        """
        state = self._encode(value, name, in_plain_container=not isinstance(value, torch.Tensor))
        is_original = name in self._items.originals and self._items.originals[name] is value
        if not is_original:
            return EncodedItem("value", state)
        if self._includes_gradients and _is_trainable(value):
            gradient = self._encode(value.grad, f"{name}.grad")
            return EncodedItem("declared value", state, gradient, has_extras=True)
        return EncodedItem("declared value", state)

    def _encode(self, value: Any, path: str, *, in_plain_container: bool = False) -> Any:
        collect = functools.partial(self._collector.add, in_plain_container=in_plain_container)
        return Encoder(collect).encode(value, path)


class _TensorCollector:
    """Numbers the distinct tensors of one capture, and builds their metadata.

    It must not be part of a reference cycle, which would keep the gradients allocated after
    ``zero_grad()``.

    Args:
        items: The items of the ``State``, whose modules define the known shardings.
        container_tensors: The tensors that were passed to ``State`` inside containers, by the
            number with which a restore finds them again.
        accelerator: The rank's device, relative to which device indices are saved.

    Attributes:
        tensors: The live tensors. For a DTensor, this is the rank's shard.
        stored_tensors: The metadata of ``tensors``, in the same order.
        indices: The position in these lists by :func:`identity`, or by path for an empty shard.
        aliases: The position of a tied DTensor, by each of its paths except the first.
        grids: The ranks that hold the shards, by ``StoredTensor.sharded_like``.
    """

    def __init__(
        self,
        items: Items,
        container_tensors: Mapping[int, torch.Tensor],
        accelerator: torch.device | None,
    ) -> None:
        self._items = items
        self._accelerator = accelerator
        self._container_tensors = container_tensors  # This reference keeps the IDs below valid.
        self._declared_indices = {id(tensor): index for index, tensor in container_tensors.items()}
        # The path of a module's DTensor for each combination of a mesh and placements. It is filled
        # on first use, because that calls `state_dict()` on all modules.
        self._templates: dict[Any, str] = {}

        self.tensors: list[torch.Tensor] = []
        self.stored_tensors: list[StoredTensor] = []
        self.indices: dict[Any, int] = {}
        self.aliases: dict[str, int] = {}
        self.grids: dict[str, ShardGrid] = {}

    def add(self, tensor: Any, path: str, *, in_plain_container: bool) -> int:
        """Collect a tensor and return its index, which tied tensors share.

        Raises:
            StateError: If the tensor, its gradient or its sharding cannot be saved.
        """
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
        index = self.indices.setdefault(key, len(self.tensors))
        is_new = index == len(self.tensors)
        if is_new:
            self.tensors.append(shard)
            self.stored_tensors.append(self._describe(tensor, shard, path))
        elif is_dtensor(tensor) and self.stored_tensors[index].sharded_like:
            self.aliases[path] = index
        return index

    def _describe(self, tensor: Any, shard: torch.Tensor, path: str) -> StoredTensor:
        optional_fields = self._record_sharding(tensor, path) if is_dtensor(tensor) else {}
        if id(tensor) in self._declared_indices:
            optional_fields["declared_index"] = self._declared_indices[id(tensor)]
        return StoredTensor(
            path,
            dtype_name(shard.dtype),
            tuple(shard.shape),
            shard.device.type,
            shard.nbytes,
            device_offset=devices.offset(shard.device, self._accelerator),
            **optional_fields,
        )

    def _record_sharding(self, tensor: Any, path: str) -> dict[str, Any]:
        """Update ``grids``, and return the fields of ``StoredTensor`` that locate a shard.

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
        if template not in self.grids:
            self.grids[template] = shard_grid(tensor)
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
