"""Serializes the objects in a ``State`` to a list of tensors plus metadata, and restores them."""

from __future__ import annotations

import collections
import dataclasses
import random
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Protocol

import numpy as np
import torch
import xxhash
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor, decode, dtype_name, parse_dtype
from reknit.runtime.errors import StateError
from reknit.worker.state.serialization import raw

from .snapshot_format import StoredTensor

_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_MAX_NESTING = 8
_HINT = (
    "State accepts objects with state_dict() and load_state_dict(), random generators, tensors, arrays, numbers, "
    "strings, and containers of plain values; pass each module or optimizer under a name of its own"
)


class TensorReader(Protocol):
    """Reads the tensors of a snapshot."""

    def read(self, stored: StoredTensor) -> torch.Tensor:
        """Read a tensor from a snapshot into a new CPU tensor."""

    def shards(self, stored: StoredTensor) -> list[StoredTensor]:
        """Return the stored shards of a DTensor that this rank may need."""


def has_state_dict(item: object) -> bool:
    """Return whether an object saves and loads its own state."""
    return callable(getattr(item, "state_dict", None)) and callable(getattr(item, "load_state_dict", None))


def is_dtensor(tensor: object) -> bool:
    """Return whether an object is a DTensor, without importing that package."""
    return isinstance(tensor, getattr(sys.modules.get("torch.distributed.tensor"), "DTensor", ()))


def local(tensor: Any) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or the tensor itself."""
    shard: torch.Tensor = tensor.detach().to_local() if is_dtensor(tensor) else tensor
    return shard


@dataclasses.dataclass(slots=True)
class CapturedState:
    """The serialized objects of a ``State``, and the live tensors that they refer to by index."""

    items: dict[str, Any] = dataclasses.field(default_factory=dict)
    tensors: list[torch.Tensor] = dataclasses.field(default_factory=list)
    stored: list[StoredTensor] = dataclasses.field(default_factory=list)
    replicated_digest: int = 0


class Items:
    """The objects that were passed to ``reknit.State``, by name."""

    def __init__(self, values: dict[str, Any]) -> None:
        self.values = values
        self._declared = dict(values)
        # The script may refer to these directly, so they are restored in place.
        self._contained = [tensor for item in values.values() for tensor in _contained_tensors(item, 0)]

    def modules(self) -> dict[str, nn.Module]:
        """Return the ``nn.Module`` objects in the ``State``, by name."""
        return {name: item for name, item in self.values.items() if isinstance(item, nn.Module)}

    def lacks_optimizer(self) -> bool:
        """Return whether the ``State`` has trainable parameters but no object that could be or hold an optimizer."""
        others = (item for item in self.values.values() if not isinstance(item, nn.Module))
        return any(parameter.requires_grad for parameter in self.parameters()) and not any(map(has_state_dict, others))

    def small_values(self) -> dict[str, Any]:
        """Return the scalars and RNG states in the ``State``, which are cheap enough to record in every iteration."""
        return {
            name: _generator_accessors(item)[0]() if isinstance(item, _GENERATORS) else item
            for name, item in self.values.items()
            if type(item) in (bool, int, float, str) or isinstance(item, _GENERATORS)
        }

    def restore_small_values(self, values: Mapping[str, Any]) -> None:
        """Restore the scalars and RNG states that :meth:`small_values` returned."""
        for name, value in values.items():
            if type(value) in (bool, int, float, str):
                self.values[name] = value
            elif isinstance(self.values.get(name), _GENERATORS):
                _generator_accessors(self.values[name])[1](value)

    def parameters(self) -> list[torch.Tensor]:
        """Return the parameters of all modules and optimizers in the ``State``, without duplicates."""
        found: list[torch.Tensor] = []
        for item in self.values.values():
            if isinstance(item, nn.Module):
                found += item.parameters()
            elif isinstance(item, torch.optim.Optimizer):
                found += (parameter for group in item.param_groups for parameter in group["params"])
        return list({id(parameter): parameter for parameter in found}.values())

    def accelerator(self) -> torch.device | None:
        """Return the accelerator that holds the parameters, else the current CUDA device if in use, else None."""
        for parameter in self.parameters():
            if parameter.device.type not in ("cpu", "meta"):
                return parameter.device
        return torch.device("cuda", torch.cuda.current_device()) if torch.cuda.is_initialized() else None

    def weights_digest(self) -> int | None:
        """Return a digest of this rank's parameters and their gradients, or ``None`` if there are no parameters."""
        parameters = self.parameters()
        hasher = xxhash.xxh3_64()
        for parameter in parameters:
            hasher.update(raw(local(parameter)).data)
            # A step that only accumulates gradients leaves the parameters unchanged, whatever it computes.
            if parameter.grad is not None and not parameter.grad.is_sparse:
                hasher.update(raw(local(parameter.grad)).data)
        return hasher.intdigest() if parameters else None

    def capture(self, extra: Mapping[str, Any]) -> CapturedState:
        """Serialize all objects in the ``State``, and the plain values in ``extra``, without copying their tensors.

        Raises:
            StateError: If a value cannot be serialized. The message names its path.
        """
        capture = _Capture(self._sharded_tensors, self._contained)
        for name, item in {**self.values, **extra}.items():
            try:
                capture.add(name, item, is_declared_object=name in self._declared and self._declared[name] is item)
            except StateError as error:
                raise StateError(f"State cannot save {name}: {error}", hint=_HINT) from None
        return capture.finish(self.parameters())

    def check_saved(self, names: Collection[str]) -> None:
        """Raise ``StateError`` if an object that was passed to ``State`` is missing from the saved ``names``."""
        if missing := [name for name in self._declared if name not in names]:
            raise StateError(
                f"the saved state has no {', '.join(missing)}",
                hint="declare the same items as in the run that saved it, or start a new run",
            )

    def restore(self, name: str, coded: list[Any], stored: tuple[StoredTensor, ...], reader: TensorReader) -> None:
        """Load one object of the ``State`` from a snapshot or checkpoint.

        Raises:
            StateError: If the script has not created the object to load it into.
        """
        kind, value, *rest = coded
        item: Any = self.values.get(name)
        if kind not in ("value", "declared value") and item is None:
            raise StateError(
                f"the saved state contains {name}, but the script has not declared it",
                hint="pass it to State() before the loop",
            )
        # A module copies its weights to the device itself, so they need not be there twice.
        tensor = self.tensor_factory(stored, reader, on_device=kind != "module")
        if kind == "module":
            item.load_state_dict(decode(value, tensor))
            _load_module_extras(item, decode(rest[0], self.tensor_factory(stored, reader)))
        elif kind == "object":
            item.load_state_dict(decode(value, tensor))
        elif kind == "generator":
            _generator_accessors(item)[1](decode(value, tensor))
        elif kind == "declared value":
            self.values[name] = _update_in_place(self._declared[name], decode(value, tensor))
            if rest:
                self.values[name].grad = decode(rest[0], tensor)
        else:
            self.values[name] = decode(value, tensor)

    def tensor_factory(
        self, stored: tuple[StoredTensor, ...], reader: TensorReader, *, on_device: bool = True
    ) -> Callable[[int], torch.Tensor]:
        """Return a function that loads a saved tensor by its index. Tensors that were shared remain shared."""
        created: dict[int, torch.Tensor] = {}
        templates: dict[str, Any] = {}
        accelerator = self.accelerator()

        def create(entry: StoredTensor) -> torch.Tensor:
            if entry.sharded_like:
                templates.update({} if templates else self._sharded_tensors())
                return _read_dtensor(entry, templates.get(entry.sharded_like), reader)
            tensor = reader.read(entry)
            return tensor.to(accelerator or entry.device) if on_device and entry.device != "cpu" else tensor

        def tensor(index: int) -> torch.Tensor:
            if index not in created:
                entry = stored[index]
                created[index] = create(entry)
                if 0 <= entry.declared_index < len(self._contained):
                    created[index] = _update_in_place(self._contained[entry.declared_index], created[index])
            return created[index]

        return tensor

    def _sharded_tensors(self) -> Iterator[tuple[str, Any]]:
        for name, module in self.modules().items():
            yield from ((f"{name}.{key}", value) for key, value in module.state_dict().items() if is_dtensor(value))


class _Capture:
    """Serializes the objects of a ``State`` and collects their tensors."""

    def __init__(self, sharded_tensors: Callable[[], Iterator[tuple[str, Any]]], contained: list[torch.Tensor]) -> None:
        self._sharded_tensors = sharded_tensors
        self._declared_indices = {id(tensor): index for index, tensor in enumerate(contained)}
        self._templates: dict[Any, str] = {}
        self._result = CapturedState()
        self._encode = Encoder(self._take).encode
        self._indices: dict[Any, int] = {}
        self._optimizer_indices: list[int] = []
        self._in_plain_container = False

    def add(self, name: str, item: Any, *, is_declared_object: bool) -> None:
        first = len(self._result.stored)
        self._in_plain_container = False
        if isinstance(item, nn.Module):
            coded = ["module", self._encode(item.state_dict(), name), self._encode(_module_extras(item), name)]
        elif has_state_dict(item):
            coded = ["object", self._encode(item.state_dict(), name)]
        elif isinstance(item, _GENERATORS):
            coded = ["generator", self._encode(_generator_accessors(item)[0](), name)]
        else:
            self._in_plain_container = not isinstance(item, torch.Tensor)
            coded = ["declared value" if is_declared_object else "value", self._encode(item, name)]
            if is_declared_object and isinstance(item, torch.Tensor) and item.requires_grad and item.is_leaf:
                coded.append(self._encode(item.grad, f"{name}.grad"))
        if isinstance(item, torch.optim.Optimizer):
            self._optimizer_indices += range(first, len(self._result.stored))
        self._result.items[name] = coded

    def finish(self, parameters: list[torch.Tensor]) -> CapturedState:
        indices = [self._indices.get(_identity(local(parameter))) for parameter in parameters]
        stored = [self._result.stored[index] for index in (*indices, *self._optimizer_indices) if index is not None]
        digests = [entry.digest for entry in stored if not entry.sharded_like]
        self._result.replicated_digest = xxhash.xxh3_64_intdigest(repr(digests).encode())
        return self._result

    def _take(self, tensor: Any, path: str) -> int:
        if self._in_plain_container and tensor.requires_grad and tensor.is_leaf:
            raise StateError(f"{path} is a parameter in a plain container, where its gradient would not be saved")
        shard = local(tensor)
        check_tensor(shard, path)
        identity = _identity(shard) if shard.numel() else path
        if identity not in self._indices:
            self._indices[identity] = len(self._result.stored)
            data = raw(shard)
            self._result.tensors.append(shard)
            self._result.stored.append(
                StoredTensor(
                    path,
                    dtype_name(shard.dtype),
                    tuple(shard.shape),
                    shard.device.type,
                    data.nbytes,
                    xxhash.xxh3_64_intdigest(data.data),
                    declared_index=self._declared_indices.get(id(tensor), -1),
                    **(self._sharding(tensor, path) if is_dtensor(tensor) else {}),
                )
            )
        return self._indices[identity]

    def _sharding(self, tensor: Any, path: str) -> dict[str, Any]:
        if not self._templates:
            self._templates = {(one.device_mesh, one.placements): name for name, one in self._sharded_tensors()}
        template = self._templates.get((tensor.device_mesh, tensor.placements))
        if template is None:
            raise StateError(f"{path} is a DTensor, and no declared module has one with the same mesh and placements")
        return {"global_shape": tuple(tensor.shape), "global_offset": _shard_offset(tensor), "sharded_like": template}


def _contained_tensors(item: Any, depth: int) -> Iterator[torch.Tensor]:
    if depth and isinstance(item, torch.Tensor):
        yield item
    elif isinstance(item, list | tuple | dict | collections.deque) and depth < _MAX_NESTING:
        for element in item.values() if isinstance(item, dict) else item:
            yield from _contained_tensors(element, depth + 1)


def _identity(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a key that is equal for tied tensors, which ``state_dict()`` returns as distinct objects."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


def _shard_offset(tensor: Any) -> tuple[int, ...]:
    (chunk,) = tensor.__create_chunk_list__()  # The protocol that torch.distributed.checkpoint uses.
    return tuple(chunk.offsets)


def _read_dtensor(entry: StoredTensor, template: Any, reader: TensorReader) -> torch.Tensor:
    """Assemble this rank's shard of a DTensor from the saved shards that overlap it."""
    if template is None:
        raise StateError(f"{entry.sharded_like} was sharded in the saved state, but is not sharded now")
    tensor = torch.distributed.tensor.empty(
        entry.global_shape,
        dtype=parse_dtype(entry.dtype),
        device_mesh=template.device_mesh,
        placements=template.placements,
    )
    target, origin = local(tensor), _shard_offset(tensor)
    filled = 0
    for shard in reader.shards(entry):
        starts = [max(ours, theirs) for ours, theirs in zip(origin, shard.global_offset, strict=True)]
        ends = [
            min(origin[dim] + target.shape[dim], shard.global_offset[dim] + shard.shape[dim])
            for dim in range(target.ndim)
        ]
        if all(start < end for start, end in zip(starts, ends, strict=True)):
            ours, theirs = (
                tuple(slice(start - at, end - at) for start, end, at in zip(starts, ends, offset, strict=True))
                for offset in (origin, shard.global_offset)
            )
            filled += target[ours].copy_(reader.read(shard)[theirs]).numel()
    if filled != target.numel():
        raise StateError(f"the saved shards of {entry.path} do not cover this rank's shard")
    result: torch.Tensor = tensor
    return result


def _module_extras(module: nn.Module) -> dict[str, Any]:
    """Return the module state that ``state_dict()`` omits, such as gradients and ``requires_grad`` flags."""
    parameters, submodules = dict(module.named_parameters()), dict(module.named_modules())
    gradients = {name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None}
    return {
        # Gradients are state while they are being accumulated.
        "grad": {name: grad for name, grad in gradients.items() if not grad.is_sparse},
        "sparse_grad": {
            name: (grad.coalesce().indices(), grad.coalesce().values())
            for name, grad in gradients.items()
            if grad.is_sparse
        },
        "frozen": [name for name, parameter in parameters.items() if not parameter.requires_grad],
        "evaluating": [name for name, submodule in submodules.items() if not submodule.training],
        "skips_buffer_broadcast": [
            name
            for name, submodule in submodules.items()
            if isinstance(submodule, DistributedDataParallel) and not submodule.require_forward_param_sync
        ],
    }


def _load_module_extras(module: nn.Module, extras: dict[str, Any]) -> None:
    frozen, evaluating = set(extras["frozen"]), set(extras["evaluating"])
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name not in frozen)
        grad = extras["grad"].get(name)
        if name in extras["sparse_grad"]:
            indices, values = extras["sparse_grad"][name]
            grad = torch.sparse_coo_tensor(indices, values, parameter.shape, check_invariants=True)
        elif grad is not None and not is_dtensor(grad) and not parameter.is_contiguous():
            grad = torch.empty_like(parameter, dtype=grad.dtype).copy_(grad)  # Autograd expects the same strides.
        parameter.grad = grad
    for name, submodule in module.named_modules():
        submodule.training = name not in evaluating
        if isinstance(submodule, DistributedDataParallel):
            submodule.require_forward_param_sync = name not in extras["skips_buffer_broadcast"]


def _generator_accessors(generator: Any) -> tuple[Callable[[], Any], Callable[[Any], Any]]:
    if isinstance(generator, random.Random):
        return generator.getstate, generator.setstate
    if isinstance(generator, np.random.Generator):
        bits = generator.bit_generator
        return lambda: bits.state, lambda state: setattr(bits, "state", state)
    return generator.get_state, generator.set_state


def _update_in_place(declared: Any, saved: Any) -> Any:
    """Copy a saved value into the original mutable object in place, because the script may hold a reference to it."""
    if isinstance(declared, torch.Tensor):
        with torch.no_grad():
            return (declared if declared.shape == saved.shape else declared.resize_as_(saved)).copy_(saved)
    if isinstance(declared, np.ndarray):
        declared[...] = saved
    elif isinstance(declared, dict | set):
        declared.clear()
        declared.update(saved)
    elif isinstance(declared, list | collections.deque | bytearray):
        declared.clear()
        declared.extend(saved)
    else:
        return saved
    return declared
