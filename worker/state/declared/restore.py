"""Loads the items of a ``State`` from a snapshot or a checkpoint.

A job may fill its accelerator and the host's memory, so a restore avoids holding a tensor twice
where that is safe. Weights are read directly into the tensors of their module, and tensors that are
replaced are freed first.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Protocol

import numpy as np
import torch

from reknit._utils.errors import StateError
from reknit._utils.formatting import format_names
from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import (
    Encoder,
    decode,
    has_plain_data,
    leaves,
    parse_dtype,
    tensor_index,
)
from reknit.worker.process.accelerator import HOST
from reknit.worker.process.failure import is_communication_error
from reknit.worker.state.adapters import _torchdata_compat, accelerate_items, deepspeed_items
from reknit.worker.state.group import report
from reknit.worker.state.tensors import devices, dtensors, module_extras, tensor_bytes
from reknit.worker.state.tensors.load_history import LoadHistory

from . import optimizers, random_state
from .capture import identity
from .held_modules import HeldModules
from .items import Items, accessors, is_data_source
from .optional_wrapper import with_saved_names

_LOAD_ERRORS = (ValueError, RuntimeError, LookupError, TypeError, AssertionError)
"""The exceptions with which ``load_state_dict()`` rejects a state that does not match its
object.
"""


class Saved(Protocol):
    """A snapshot, a checkpoint, or the state that a ring worker has received from a peer."""

    description: Description
    resized: bool  # Whether it was saved with another world size.

    def read_into(self, stored: StoredTensor, target: torch.Tensor) -> None:
        """Copy a saved tensor into a tensor of the same global shape, on any device."""


class Restorer:
    """Loads a saved state into the items of a ``State``, in an order that does not depend on their declaration.

    Args:
        items: The items.
        saved: The saved state.
        unchecked: The items that may intentionally load other values than the saved ones. Their
            weights are changed only by their own ``load_state_dict()``.
        history: Shared by all restores from ``saved``, which then do not read tensors again that
            are still intact.
    """

    def __init__(
        self,
        items: Items,
        saved: Saved,
        unchecked: Collection[str] = (),
        history: LoadHistory | None = None,
    ) -> None:
        self._history = history or LoadHistory()
        self._may_repeat = False
        # These tensors may still have the values that an earlier restore has loaded. The keys are
        # saved indices.
        self._current: dict[int, torch.Tensor] = {}  # Of the item that is being loaded.
        # Optimizer state and gradients that were taken from their owners.
        self._released: dict[int, torch.Tensor] = {}
        self._reusable: set[int] = set()  # The released tensors that share no memory.
        self._hook_changed_weights = False
        self._unchecked = unchecked
        self._items = items
        self._saved = saved
        self._coded = saved.description.items
        self._stored = saved.description.tensors
        self._accelerator = items.accelerator()
        contained = items.contained_tensors(self._coded)
        self._contained = {
            index: contained[entry.declared_index]
            for index, entry in enumerate(self._stored)
            if entry.declared_index in contained
        }
        self._templates: dict[str, Any] = {}
        self._bucket_views: dict[torch.Tensor, torch.Tensor] = {}
        # The index of the saved tensor, by the `identity` of its target.
        self._overwritten: dict[Any, int] = {}
        self._ignore_errors = False

    def restore(
        self,
        names: Collection[str],
        *,
        ignore_errors: bool = False,
        is_final: bool = True,
        is_true_on_all: Callable[[bool], bool] = bool,
    ) -> None:
        """Load the named items.

        Gradients are restored after the objects that hold tensors, because
        ``set_optimizer_state_dict`` loads no tensors into a new optimizer if gradients exist. They
        are restored before all other objects, because that function would otherwise initialize an
        optimizer that had not been used yet.

        Args:
            names: The items.
            ignore_errors: Whether to skip the items that cannot be loaded yet.
            is_final: False if the items will be restored again.
            is_true_on_all: Combines a condition of all ranks. A final restore calls it exactly
                once.

        Raises:
            StateError: If an item does not exist, or rejects its state. The message names the item.
        """
        self._ignore_errors = ignore_errors
        modules = self._of_kind(names, "module")
        objects = self._of_kind(names, "object", "unstarted loader")
        with_tensors = [name for name in objects if _tensor_indices(self._coded[name][1])]
        self._may_repeat = not is_final
        freed = self._free_optimizers(objects)
        extras: dict[str, Any] = {}
        for name in modules:
            with self._loading(name):
                extras[name] = self._load_module(name)
        # Hooks may run collectives, so either all ranks load their modules again, or none does.
        if is_final and not is_true_on_all(not self._hook_changed_weights):
            self._reload_modules(extras)
        if self._needs_device_memory(set(with_tensors) - freed):
            self._released.clear()
        self._reusable = self._unshared(self._released)
        self._load_all(with_tensors)
        self._load_all(self._of_kind(names, "value", "declared value"))
        for name, one in extras.items():
            with self._loading(name):
                if "grad" in one:
                    self._load_gradients(name, one)
        self._load_all([name for name in objects if name not in with_tensors])
        self.restore_generators(names)
        self._released.clear()
        self._history.names.update(names)

    def restore_generators(self, names: Collection[str]) -> None:
        """Load those of the named items that are random number generators."""
        self._load_all(self._of_kind(names, "generator"))

    def decode(self, coded: Any) -> Any:
        """Deserialize a saved value. Tensors that were shared within that value remain shared."""
        return decode(coded, functools.cache(self._read))

    def _of_kind(self, names: Collection[str], *kinds: str) -> list[str]:
        return sorted(name for name in names if self._coded[name][0] in kinds)

    @contextmanager
    def _loading(self, name: str) -> Iterator[None]:
        try:
            yield
        except StateError:
            if not self._ignore_errors:
                raise
        except _LOAD_ERRORS as error:
            if self._ignore_errors:
                return
            if _is_transient(error):
                raise
            raise StateError(
                f"failed to restore {name}: {type(error).__name__}: {error}",
                hint=(
                    "create the object as in the run that saved it, or start a new run with "
                    "--resume never"
                ),
            ) from error
        finally:
            self._current.clear()

    def _free_optimizers(self, names: Collection[str]) -> set[str]:
        """Take the state from the optimizers that do not need it to load, and return their names."""
        freed = set()
        for name in names:
            with self._loading(name):
                item = accelerate_items.unwrap_optimizer(self._object(name))
                if optimizers.can_free_state(item):
                    self._released |= self._loaded_earlier(name, accessors(item).read)
                    optimizers.free_state(item)
                    freed.add(name)
        return freed

    def _loaded_earlier(self, name: str, read: Callable[[], Any]) -> dict[int, torch.Tensor]:
        """Return the current tensors of an item by their saved indices, or none during its first restore.

        ``read`` may run collectives, so whether it is called must not depend on this rank's
        tensors.
        """
        if name not in self._history.names:
            return {}
        return self._match(self._coded[name][1], self._current_tensors(read))

    def _needs_device_memory(self, names: Collection[str]) -> bool:
        """Return whether a second copy of some objects needs more device memory than the largest tensor does."""
        indices = {
            index for name in names for index in self._on_accelerator(self._coded[name][1]).values()
        }
        return sum(self._stored[index].size for index in indices) > max(
            (one.size for one in self._stored), default=0
        )

    def _unshared(self, tensors: Mapping[int, torch.Tensor]) -> set[int]:
        """Return the indices of the tensors that share memory neither with each other nor with a declared tensor."""
        if not tensors:
            return set()
        storages = {
            index: dtensors.local(tensor).untyped_storage() for index, tensor in tensors.items()
        }
        users = collections.Counter([*storages.values(), *self._declared_storages()])
        return {index for index, storage in storages.items() if users[storage] == 1}

    def _declared_storages(self) -> set[torch.UntypedStorage]:
        shards = filter(has_plain_data, map(dtensors.local, self._items.tensors()))
        return {shard.untyped_storage() for shard in shards}

    def _object(self, name: str) -> Any:
        if (item := self._items.values.get(name)) is None:
            raise StateError(
                f"the saved state contains {name}, but the script has not declared it",
                hint="pass it to State() before the loop",
            )
        item = self._items.stand_in(item)
        return with_saved_names(item, self._coded[name]) if self._saved.resized else item

    def _load_module(self, name: str) -> dict[str, Any]:
        """Load a module except for its gradients, and return the extras that contain them."""
        module = self._object(name)
        (_, coded_state, coded_extras) = self._coded[name]
        extra_indices = _tensor_indices(coded_extras)
        gradients = {index for path, index in extra_indices.items() if path.startswith(".grad.")}
        gradients -= {
            index for path, index in extra_indices.items() if not path.startswith(".grad.")
        }
        targets = {}
        if self._is_loaded_in_place(name, module):
            targets = self._module_targets(coded_state, module)
        else:
            self._current = self._loaded_earlier(name, module.state_dict)
        read = self._weight_reader(coded_state, targets)
        saved_devices: dict[int, torch.device] = {}

        def read_extra(index: int) -> torch.Tensor:
            if index in gradients and index not in self._contained:
                return self._allocate(index, torch.device("meta"))
            tensor = read(index)
            saved_devices[id(tensor)] = self._device(index)
            return tensor

        extras: dict[str, Any] = decode(coded_extras, read_extra)
        if "grad" in extras:
            if name in self._history.names:
                self._released |= self._match(coded_extras, _gradients(module))
            self._bucket_views |= module_extras.clear_gradients(module)
        module_extras.load_buffers(
            module,
            extras,
            # A non-persistent buffer may depend on the rank or on the world size.
            transient=not self._saved.resized,
            to_saved_device=lambda tensor: tensor.to(saved_devices.get(id(tensor), tensor.device)),
        )
        if targets:
            self._load_in_place(module, decode(coded_state, read), targets)
        else:
            _load_weights(module, decode(coded_state, self._weight_reader(coded_state, {})))
        module_extras.load_flags(module, extras)
        del extras["buffers"]
        return extras

    def _is_loaded_in_place(self, name: str, module: torch.nn.Module) -> bool:
        return name not in self._unchecked and _has_standard_load(module)

    def _load_in_place(
        self, module: torch.nn.Module, state: Any, targets: Mapping[int, torch.Tensor]
    ) -> None:
        """Load a state that contains a module's own tensors, and read those again that a hook has changed.

        A hook may overwrite a tensor, and rely on ``load_state_dict()`` to copy the saved values
        into it afterward.
        """
        own = {self._stored[index]: tensor for index, tensor in targets.items()}
        self._history.record(own)
        _load_weights(module, state)
        for entry in own.keys() - self._history.intact(own):
            self._hook_changed_weights = True
            self._saved.read_into(entry, own[entry])

    def _reload_modules(self, extras: Mapping[str, Any]) -> None:
        """Load modules from a copy, because a hook may have derived values from weights that another had changed."""
        for name, one in extras.items():
            with self._loading(name):
                module = self._object(name)
                coded = self._coded[name][1]
                if self._is_loaded_in_place(name, module):
                    _load_weights(module, decode(coded, self._weight_reader(coded, {})))
                    module_extras.load_flags(module, one)

    def _load_gradients(self, name: str, extras: dict[str, Any]) -> None:
        indices = _tensor_indices(self._coded[name][2])
        reused = {
            parameter: self._reuse(indices[f".grad.{parameter}"]) for parameter in extras["grad"]
        }
        extras["grad"] |= {
            parameter: gradient for parameter, gradient in reused.items() if gradient is not None
        }

        def fill(parameter: str, target: torch.Tensor) -> None:
            if target is not reused[parameter]:
                self._fill(indices[f".grad.{parameter}"], target)

        module_extras.load_gradients(self._object(name), extras, self._bucket_views, fill)

    def _module_targets(self, coded: Any, module: torch.nn.Module) -> dict[int, torch.Tensor]:
        """Return the parameters and buffers into which ``load_state_dict()`` would copy saved tensors, by index.

        As in ``torch.distributed.checkpoint``, the module then receives its own tensors, so that
        its hooks still run.
        """
        current = self._current_tensors(module.state_dict)
        buffers = collections.Counter(
            _shard_identity(one) for _, one in module.named_buffers(remove_duplicate=False)
        )
        # A tied buffer may have separated from a non-persistent one, whose values would overwrite
        # it.
        untied_buffers = {key for key, count in buffers.items() if count == 1}
        registered = untied_buffers.union(map(_shard_identity, module.parameters()))
        own = {
            path: tensor
            for path, tensor in current.items()
            if _shard_identity(tensor) in registered
        }
        # The readers put these tensors elsewhere, so a target would not receive the saved values.
        kept = _kept_indices(coded)
        return {
            index: tensor
            for index, tensor in self._match(coded, own).items()
            if index not in kept
            and _shard_identity(self._contained.get(index, tensor)) == _shard_identity(tensor)
        }

    def _match(self, coded: Any, current: Mapping[str, torch.Tensor]) -> dict[int, torch.Tensor]:
        """Return those of some tensors that can hold the saved tensor with the same path, by its index."""
        indices = {path: index for path, index in _tensor_indices(coded).items() if path in current}
        keys = {path: _shard_identity(current[path]) for path in indices}
        # Tensors that are tied at the start of a run may have separated.
        sources = collections.Counter(
            key for key, _ in {(keys[path], index) for path, index in indices.items()}
        )
        return {
            index: current[path]
            for path, index in indices.items()
            if sources[keys[path]] == 1 and self._has_layout(current[path], index)
        }

    def _weight_reader(
        self, coded: Any, targets: Mapping[int, torch.Tensor]
    ) -> Callable[[int], torch.Tensor]:
        """Return a reader for an object that copies its weights to the device itself, such as a module or an engine.

        It may keep the tensors of ``set_extra_state()`` and of an engine's extras, so those are
        moved first.
        """
        kept = _kept_indices(coded)

        @functools.cache
        def read(index: int) -> torch.Tensor:
            return (
                self._read(index)
                if index in kept
                else self._read(index, on_device=False, target=targets.get(index))
            )

        return read

    def _load_all(self, names: Collection[str]) -> None:
        for name in names:
            with self._loading(name):
                self._load(name)

    def _load(self, name: str) -> None:
        kind, value, *gradient = self._coded[name]
        if (
            kind in ("value", "declared value")
            and _tensor_indices(value)
            and not self._on_accelerator(value)
        ):
            self._current = self._loaded_earlier(name, lambda: self._items.values[name])
        if kind == "unstarted loader":
            _torchdata_compat.set_pending_state(self._object(name), self.decode(value))
        elif kind in ("object", "generator"):
            self._load_object(name, value)
        elif kind == "declared value" and name in self._items.declared:
            declared = self._items.declared[name]
            if isinstance(declared, dict | list | collections.deque) and self._on_accelerator(
                value
            ):
                declared.clear()
            if isinstance(declared, torch.Tensor):
                saved = decode(value, functools.partial(self._read, target=declared))
            else:
                saved = self.decode(value)
            self._items.replace(name, _update_in_place(declared, saved))
            if gradient:
                declared.grad = None
                declared.grad = self.decode(gradient[0])
        else:
            if self._on_accelerator(value):
                self._items.replace(name, None)
            self._items.replace(name, self.decode(value))

    def _load_object(self, name: str, coded: Any) -> None:
        item = accelerate_items.unwrap_optimizer(self._object(name))
        # Only objects that the restore check also reads are read here. Held modules are loaded in
        # place.
        is_readable = (
            self._coded[name][0] == "object"
            and name not in self._unchecked
            and not is_data_source(item)
        )
        if (
            is_readable
            and not isinstance(item, HeldModules)
            and not optimizers.can_free_state(item)
        ):
            self._current = self._loaded_earlier(name, accessors(item).read)
        state = self._decode_for(name, item, coded)
        self._current.clear()
        if isinstance(item, torch.optim.Optimizer):
            optimizers.load(item, accessors(item).load, state, moved=self._moved_parameters(item))
        else:
            accessors(item).load(state)

    def _moved_parameters(self, optimizer: torch.optim.Optimizer) -> set[torch.Tensor]:
        """Return the parameters of an optimizer that were saved on the CPU and are now on an accelerator."""
        groups = getattr(optimizer, "param_groups", ())
        candidates = {
            parameter for group in groups for parameter in group["params"] if not parameter.is_cpu
        }
        # The states of ring mode do not list their parameters.
        saved = self._saved.description.parameters or range(len(self._stored))
        on_host = {index for index in saved if self._stored[index].device == "cpu"}
        if not candidates or len(on_host) == len(saved):
            return candidates
        indices = self._weight_indices() if on_host else {}
        return {
            parameter
            for parameter in candidates
            if indices.get(_shard_identity(parameter)) in on_host
        }

    def _weight_indices(self) -> dict[Any, int]:
        """Return the saved index of each tensor of the declared modules and parameters, by its current identity."""
        readers: dict[str, Callable[[], Any]] = {
            name: one.state_dict for name, one in self._items.modules().items()
        }
        readers |= {
            name: one.detach
            for name, one in self._items.values.items()
            if isinstance(one, torch.nn.Parameter)
        }
        indices = {}
        for name in sorted(readers.keys() & self._coded.keys()):
            saved = _tensor_indices(self._coded[name][1])
            for path, tensor in self._current_tensors(readers[name]).items():
                if path in saved and (key := _shard_identity(tensor)) is not None:
                    indices[key] = saved[path]
        return indices

    def _decode_for(self, name: str, item: Any, coded: Any) -> Any:
        """Return the argument for an object's ``load_state_dict()``, which may either copy or keep the tensors.

        The object receives new tensors, because its current ones may share memory with anything in
        the script. Sharded parameters and optimizer state have known owners, so they are
        overwritten and passed back, as ``set_state_dict`` expects. For all other tensors, that is
        the last resort on a full device.
        """
        if isinstance(item, deepspeed_items.EngineState):
            return decode(coded, self._weight_reader(coded, {}))
        if isinstance(item, HeldModules):
            targets = self._match(coded, self._current_tensors(item.restore_targets))
            return decode(coded, self._weight_reader(coded, targets))
        indices = self._on_accelerator(coded)
        indices |= {
            path: index
            for path, index in _tensor_indices(coded).items()
            if self._stored[index].sharded_like
        }
        parameters = set(self._saved.description.parameters)
        prefixes = optimizers.state_prefixes(path for path, _ in leaves(coded, ""))
        owned = {
            path: index
            for path, index in indices.items()
            if index in parameters or path.startswith(prefixes)
        }
        is_sharded = any(self._stored[index].sharded_like for index in owned.values())
        targets = self._find_targets(item, owned) if is_sharded else {}
        with suppress(torch.OutOfMemoryError):
            return self._decode_into(coded, targets)
        if name in self._history.names:
            self._current.clear()
            self._released.clear()
            with suppress(torch.OutOfMemoryError):
                return self._decode_into(coded, targets)
        report(
            f"warning: the device has no memory for a second copy of {name}, so State overwrites "
            "its current tensors; if they share memory with another object, create them with "
            "clone()"
        )
        return self._decode_into(coded, self._find_targets(item, indices))

    def _decode_into(self, coded: Any, targets: Mapping[int, torch.Tensor]) -> Any:
        return decode(
            coded, functools.cache(lambda index: self._read(index, target=targets.get(index)))
        )

    def _find_targets(self, item: Any, indices: Mapping[str, int]) -> dict[int, torch.Tensor]:
        """Return the current tensors of an object that the saved tensors with the same paths may overwrite."""
        current = self._current_tensors(accessors(item).read)
        if not current:
            return {}
        weights = self._weight_indices()
        weight_indices = set(weights.values())
        declared = self._declared_storages()
        targets = {}
        for path, index in indices.items():
            if path not in current or not self._can_hold(current[path], index):
                continue
            # Tensors that share memory at the start of a run, such as a weight and its average, may
            # have separated.
            shard = dtensors.local(current[path])
            key = identity(shard)
            is_shared = (
                shard.untyped_storage() in declared or key in weights or index in weight_indices
            )
            owner = weights.get(key) if is_shared else self._overwritten.setdefault(key, index)
            if owner == index:
                targets[index] = current[path]
        return targets

    def _current_tensors(self, read: Callable[[], Any]) -> dict[str, torch.Tensor]:
        """Return the tensors in an object's state by path, or none if it cannot provide its state yet."""
        tensors: list[torch.Tensor] = []

        def take(tensor: torch.Tensor, _path: str) -> int:
            tensors.append(tensor)
            return len(tensors) - 1

        try:
            with random_state.preserved(self._accelerator):
                coded = Encoder(take).encode(read(), "")
        except Exception as error:
            if _is_transient(error):
                raise
            return {}  # An object may raise any error before its first update.
        return {path: tensors[index] for path, index in _tensor_indices(coded).items()}

    def _can_hold(self, tensor: torch.Tensor, index: int) -> bool:
        shard = dtensors.local(tensor)
        return (
            self._has_layout(tensor, index)
            and shard.is_contiguous()
            and shard.device == self._device(index)
        )

    def _has_layout(self, tensor: torch.Tensor, index: int) -> bool:
        """Return whether a tensor is writable, and has the shape, the dtype and the sharding of a saved one."""
        entry = self._stored[index]
        shard = dtensors.local(tensor)
        if not has_plain_data(shard) or shard.is_inference() or 0 in shard.stride():
            return False
        shape = entry.global_shape if entry.sharded_like else entry.shape
        expected = shape, parse_dtype(entry.dtype), dtensors.sharding(self._template(entry))
        return (tensor.shape, tensor.dtype, dtensors.sharding(tensor)) == expected

    def _on_accelerator(self, coded: Any) -> dict[str, int]:
        """Return the indices of those tensors of a saved value that were on an accelerator, by path."""
        return {
            path: index
            for path, index in _tensor_indices(coded).items()
            if self._stored[index].device != "cpu"
        }

    def _device(self, index: int) -> torch.device:
        return devices.resolve(self._stored[index], self._accelerator)

    def _template(self, entry: StoredTensor) -> Any:
        if entry.sharded_like and entry.sharded_like not in self._templates:
            self._templates = dict(self._items.sharded_tensors())
        return self._templates.get(entry.sharded_like)

    def _read(
        self, index: int, *, on_device: bool = True, target: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Return a saved tensor, either in an existing tensor or in a new one on its saved device or on the host."""
        target = self._contained.get(index, target)
        if target is not None and self._has_layout(target, index):
            self._current[index] = target
            self._fill(index, target)
            return target
        if target is None and on_device and (reused := self._reuse(index)) is not None:
            return reused
        tensor = self._allocate(
            index, self._device(index) if on_device and target is None else HOST
        )
        self._fill(index, tensor)
        if target is None:
            return tensor
        _update_in_place(target, tensor)
        return target

    def _reuse(self, index: int) -> torch.Tensor | None:
        """Return a released tensor if it is intact and can replace a new one.

        A changed one is freed.
        """
        tensor = self._released.get(index)
        if tensor is None or index not in self._reusable or not self._can_hold(tensor, index):
            return None
        del self._released[index]
        return tensor if self._history.intact({self._stored[index]: tensor}) else None

    def _fill(self, index: int, target: torch.Tensor) -> None:
        """Give a tensor the saved values.

        They are read only if the result of an earlier restore is not intact.
        """
        entry = self._stored[index]
        earlier = self._current.pop(index, self._released.pop(index, None))
        if earlier is None or not self._history.intact({entry: earlier}):
            self._saved.read_into(entry, target)
            if self._may_repeat:
                self._history.record({entry: target})
        elif earlier is not target:
            dtensors.local(target).detach().copy_(dtensors.local(earlier).detach())

    def _allocate(self, index: int, device: torch.device) -> torch.Tensor:
        entry = self._stored[index]
        if not entry.sharded_like:
            return torch.empty(entry.shape, dtype=parse_dtype(entry.dtype), device=device)
        return torch.empty_like(dtensors.placeholder(entry, self._template(entry)), device=device)


def _is_transient(error: Exception) -> bool:
    return is_communication_error(error) or isinstance(
        error, torch.OutOfMemoryError | torch.AcceleratorError
    )


def _shard_identity(tensor: torch.Tensor) -> tuple[Any, ...] | None:
    shard = dtensors.local(tensor)
    return identity(shard) if has_plain_data(shard) else None


def _has_standard_load(module: torch.nn.Module) -> bool:
    return type(module).load_state_dict is torch.nn.Module.load_state_dict


def _gradients(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the gradients of a module by their paths in its extras."""
    return {
        f".grad.{name}": one.grad for name, one in module.named_parameters() if one.grad is not None
    }


def _kept_indices(coded: Any) -> set[int]:
    paths = _tensor_indices(coded)
    return {
        index
        for path, index in paths.items()
        if "._extra_state" in path or path.startswith(".extras.")
    }


def _load_weights(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """Load a module strictly, except for keys that it saves but cannot load, such as those of a quantized layer."""
    if not _has_standard_load(module):
        module.load_state_dict(state)
        return
    missing, unexpected = module.load_state_dict(state, strict=False)
    unknown = sorted(set(unexpected) - module.state_dict().keys()) if unexpected else []
    problems = {"Missing": missing, "Unexpected": unknown}
    if found := [
        f"{kind} key(s) in state_dict: {_quoted(keys)}" for kind, keys in problems.items() if keys
    ]:
        raise RuntimeError("; ".join(found))


def _quoted(keys: list[str]) -> str:
    return format_names([f'"{key}"' for key in keys], 5)


def _tensor_indices(coded: Any) -> dict[str, int]:
    return {
        path: index for path, leaf in leaves(coded, "") if (index := tensor_index(leaf)) is not None
    }


def _update_in_place(declared: Any, saved: Any) -> Any:
    """Copy a saved value into the original mutable object in place, because the script may hold a reference to it."""
    if isinstance(declared, torch.Tensor):
        with torch.no_grad():
            if declared.shape != saved.shape:
                declared.resize_(saved.shape)
            if dtensors.is_dtensor(declared):
                declared.copy_(saved)
            else:
                tensor_bytes.upload(declared, saved)
    elif isinstance(declared, np.ndarray):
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
