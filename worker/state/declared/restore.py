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
from typing import Any

import torch

from reknit._utils.errors import StateError
from reknit._utils.formatting import format_names
from reknit.checkpoint.formats.non_tensor_codec import Encoder, decode, has_plain_data, leaves
from reknit.worker.process.failure import is_communication_error
from reknit.worker.state.adapters import _torchdata_compat, accelerate_items, deepspeed_items
from reknit.worker.state.group import report
from reknit.worker.state.tensors import dtensors, module_extras
from reknit.worker.state.tensors.load_history import LoadHistory

from . import optimizers, random_state
from .capture import identity
from .held_modules import HeldModules
from .items import Items, accessors, is_data_source
from .optional_wrapper import with_saved_names
from .tensor_reader import (
    RestoreSource,
    TensorReader,
    kept_indices,
    shard_identity,
    tensor_indices,
    update_in_place,
)

_LOAD_ERRORS = (ValueError, RuntimeError, LookupError, TypeError, AssertionError)
"""The exceptions with which ``load_state_dict()`` rejects a mismatched state."""
_LISTED_KEYS = 5


class Restorer:
    """Loads a saved state into the items of a ``State``, regardless of their declared order.

    :meth:`restore` frees the optimizers' state, and then loads the modules, the objects with
    tensors, the plain values, the gradients, the remaining objects and the generators.
    ``capture._ItemEncoder`` describes the kinds of items. A *target* is a live tensor into which a
    saved tensor is read directly.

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
        saved: RestoreSource,
        unchecked: Collection[str] = (),
        history: LoadHistory | None = None,
    ) -> None:
        self._history = LoadHistory() if history is None else history
        self._reader = TensorReader(items, saved, self._history)
        # Whether a load hook has overwritten a target, so that the modules must be loaded again.
        self._hook_changed_weights = False
        self._unchecked = unchecked
        self._items = items
        self._saved = saved
        # Each item is encoded as its kind and its state. A module's extras or a parameter's
        # gradient may follow. In these values, tensors are replaced by indices into `_stored`.
        self._coded = saved.description.items
        self._stored = saved.description.tensors
        self._accelerator = items.accelerator()
        # The cleared gradients that are views of DDP's buckets and can be refilled, by parameter.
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
        with_tensors = [name for name in objects if tensor_indices(self._coded_state(name))]
        self._reader.may_repeat = not is_final

        freed = self._free_optimizers(objects)
        extras: dict[str, Any] = {}
        for name in modules:
            with self._loading(name):
                extras[name] = self._load_module(name)
        # Hooks may run collectives, so either all ranks load their modules again, or none does.
        if is_final and not is_true_on_all(not self._hook_changed_weights):
            self._reload_modules(extras)

        if self._needs_device_memory(set(with_tensors) - freed):
            self._reader.released.clear()
        self._reader.reusable = self._unshared(self._reader.released)
        self._load_all(with_tensors)
        self._load_all(self._of_kind(names, "value", "declared value"))

        for name, saved_extras in extras.items():
            with self._loading(name):
                if "grad" in saved_extras:
                    self._load_gradients(name, saved_extras)
        self._load_all([name for name in objects if name not in with_tensors])
        self.restore_generators(names)

        self._reader.released.clear()
        self._history.names.update(names)

    def restore_generators(self, names: Collection[str]) -> None:
        """Load those of the named items that are random number generators."""
        self._load_all(self._of_kind(names, "generator"))

    def decode(self, coded: Any) -> Any:
        """Deserialize a saved value. Tensors that were shared within that value remain shared."""
        return decode(coded, functools.cache(self._reader.read))

    def _kind(self, name: str) -> str:
        kind: str = self._coded[name][0]
        return kind

    def _coded_state(self, name: str) -> Any:
        return self._coded[name][1]

    def _of_kind(self, names: Collection[str], *kinds: str) -> list[str]:
        return sorted(name for name in names if self._kind(name) in kinds)

    @contextmanager
    def _loading(self, name: str) -> Iterator[None]:
        """Convert the errors of loading an item to ``StateError``, unless errors are ignored."""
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
            self._reader.current.clear()

    def _free_optimizers(self, names: Collection[str]) -> set[str]:
        """Take the state from the optimizers that can load without it, and return their names."""
        freed = set()
        for name in names:
            with self._loading(name):
                item = accelerate_items.unwrap_optimizer(self._object(name))
                if optimizers.can_free_state(item):
                    self._reader.released |= self._loaded_earlier(name, accessors(item).read)
                    optimizers.free_state(item)
                    freed.add(name)
        return freed

    def _loaded_earlier(self, name: str, read: Callable[[], Any]) -> dict[int, torch.Tensor]:
        """Return an item's current tensors by saved index, or none during its first restore.

        ``read`` may run collectives, so whether it is called must not depend on this rank's
        tensors.
        """
        if name not in self._history.names:
            return {}
        return self._reader.match(self._coded_state(name), self._current_tensors(read))

    def _needs_device_memory(self, names: Collection[str]) -> bool:
        """Return whether copying some objects needs more device memory than the largest tensor."""
        indices: set[int] = set()
        for name in names:
            indices.update(self._on_accelerator(self._coded_state(name)).values())
        needed = sum(self._stored[index].size for index in indices)
        largest = max((stored.size for stored in self._stored), default=0)
        return needed > largest

    def _unshared(self, tensors: Mapping[int, torch.Tensor]) -> set[int]:
        """Return the indices of the tensors that share no memory with each other or any item."""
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
        item = self._items.values.get(name)
        if item is None:
            raise StateError(
                f"the saved state contains {name}, but the script has not declared it",
                hint="pass it to State() before the loop",
            )
        item = self._items.stand_in(item)
        if self._saved.resized:
            return with_saved_names(item, self._coded[name])
        return item

    def _load_module(self, name: str) -> dict[str, Any]:
        """Load a module except for its gradients, and return the extras that contain them."""
        module = self._object(name)
        coded_state = self._coded_state(name)
        targets = {}
        if self._is_loaded_in_place(name, module):
            targets = self._module_targets(coded_state, module)
        else:
            self._reader.current = self._loaded_earlier(name, module.state_dict)
        read = self._reader.weight_reader(coded_state, targets)
        extras = self._load_buffers(name, module, read)

        if targets:
            self._load_in_place(module, decode(coded_state, read), targets)
        else:
            _load_weights(module, decode(coded_state, self._reader.weight_reader(coded_state, {})))
        module_extras.load_flags(module, extras)
        del extras["buffers"]
        return extras

    def _load_buffers(
        self, name: str, module: torch.nn.Module, read: Callable[[int], torch.Tensor]
    ) -> dict[str, Any]:
        """Release a module's gradients, load its buffers, and return its extras.

        The gradients in the extras are placeholders, which :meth:`_load_gradients` fills.
        """
        _, _, coded_extras = self._coded[name]
        gradients = _gradient_indices(coded_extras)
        saved_devices: dict[int, torch.device] = {}

        def read_extra(index: int) -> torch.Tensor:
            if index in gradients and index not in self._reader.contained:
                return self._reader.allocate(index, torch.device("meta"))
            tensor = read(index)
            saved_devices[id(tensor)] = self._reader.device(index)
            return tensor

        def to_saved_device(tensor: torch.Tensor) -> torch.Tensor:
            return tensor.to(saved_devices.get(id(tensor), tensor.device))

        extras: dict[str, Any] = decode(coded_extras, read_extra)
        if "grad" in extras:
            if name in self._history.names:
                self._reader.released |= self._reader.match(coded_extras, _gradients(module))
            self._bucket_views |= module_extras.clear_gradients(module)

        # A non-persistent buffer may depend on the rank or on the world size.
        module_extras.load_buffers(
            module, extras, transient=not self._saved.resized, to_saved_device=to_saved_device
        )
        return extras

    def _is_loaded_in_place(self, name: str, module: torch.nn.Module) -> bool:
        return name not in self._unchecked and _has_standard_load(module)

    def _load_in_place(
        self, module: torch.nn.Module, state: Any, targets: Mapping[int, torch.Tensor]
    ) -> None:
        """Load a state that contains a module's own tensors, and undo the changes of its hooks.

        A hook may overwrite a tensor, and rely on ``load_state_dict()`` to copy the saved values
        into it afterward.
        """
        weights = {self._stored[index]: tensor for index, tensor in targets.items()}
        self._history.record(weights)
        _load_weights(module, state)
        for entry in weights.keys() - self._history.intact(weights):
            self._hook_changed_weights = True
            self._saved.read_into(entry, weights[entry])

    def _reload_modules(self, extras: Mapping[str, Any]) -> None:
        """Load the modules again, from a copy.

        One hook may have derived values from weights that another hook had changed.
        """
        for name, saved_extras in extras.items():
            with self._loading(name):
                module = self._object(name)
                coded = self._coded_state(name)
                if self._is_loaded_in_place(name, module):
                    _load_weights(module, decode(coded, self._reader.weight_reader(coded, {})))
                    module_extras.load_flags(module, saved_extras)

    def _load_gradients(self, name: str, extras: dict[str, Any]) -> None:
        _, _, coded_extras = self._coded[name]
        indices = tensor_indices(coded_extras)
        reused = {
            parameter: self._reader.reuse(indices[f".grad.{parameter}"])
            for parameter in extras["grad"]
        }
        extras["grad"] |= {
            parameter: gradient for parameter, gradient in reused.items() if gradient is not None
        }

        def fill(parameter: str, target: torch.Tensor) -> None:
            if target is not reused[parameter]:
                self._reader.fill(indices[f".grad.{parameter}"], target)

        module_extras.load_gradients(self._object(name), extras, self._bucket_views, fill)

    def _module_targets(self, coded: Any, module: torch.nn.Module) -> dict[int, torch.Tensor]:
        """Return the parameters and buffers that ``load_state_dict()`` overwrites, by index.

        As in ``torch.distributed.checkpoint``, the module then receives its own tensors, so that
        its hooks still run.
        """
        current = self._current_tensors(module.state_dict)
        buffers = collections.Counter(
            shard_identity(buffer) for _, buffer in module.named_buffers(remove_duplicate=False)
        )
        # A tied buffer may have separated from a non-persistent one, whose values would overwrite
        # it.
        untied_buffers = {key for key, count in buffers.items() if count == 1}
        registered = untied_buffers.union(map(shard_identity, module.parameters()))
        candidates = {
            path: tensor for path, tensor in current.items() if shard_identity(tensor) in registered
        }

        # The readers put these tensors elsewhere, so a target would not receive the saved values.
        kept = kept_indices(coded)
        targets = {}
        for index, tensor in self._reader.match(coded, candidates).items():
            destination = self._reader.contained.get(index, tensor)
            if index not in kept and shard_identity(destination) == shard_identity(tensor):
                targets[index] = tensor
        return targets

    def _load_all(self, names: Collection[str]) -> None:
        for name in names:
            with self._loading(name):
                self._load(name)

    def _load(self, name: str) -> None:
        kind = self._kind(name)
        value = self._coded_state(name)
        if kind == "unstarted loader":
            _torchdata_compat.set_pending_state(self._object(name), self.decode(value))
        elif kind in ("object", "generator"):
            self._load_object(name, value)
        else:
            self._load_plain_value(name)

    def _load_plain_value(self, name: str) -> None:
        """Load a value in place if it was the object passed to ``State``, or else replace it."""
        kind, value, *gradient = self._coded[name]
        is_on_accelerator = bool(self._on_accelerator(value))
        if tensor_indices(value) and not is_on_accelerator:
            self._reader.current = self._loaded_earlier(name, lambda: self._items.values[name])

        # Device memory is freed before the saved tensors are allocated.
        if kind != "declared value" or name not in self._items.declared:
            if is_on_accelerator:
                self._items.replace(name, None)
            self._items.replace(name, self.decode(value))
            return

        declared = self._items.declared[name]
        if is_on_accelerator and isinstance(declared, dict | list | collections.deque):
            declared.clear()
        if isinstance(declared, torch.Tensor):
            saved = decode(value, functools.partial(self._reader.read, target=declared))
        else:
            saved = self.decode(value)
        self._items.replace(name, update_in_place(declared, saved))
        if gradient:
            declared.grad = None
            declared.grad = self.decode(gradient[0])

    def _may_reuse_tensors(self, name: str, item: object) -> bool:
        """Return whether to search an object for tensors that an earlier restore has loaded."""
        if isinstance(item, HeldModules) or optimizers.can_free_state(item):
            return False  # Their tensors are overwritten in place, or have been released.
        # Only objects that the restore check also reads are safe to read.
        kind = self._kind(name)
        return kind == "object" and name not in self._unchecked and not is_data_source(item)

    def _load_object(self, name: str, coded: Any) -> None:
        item = accelerate_items.unwrap_optimizer(self._object(name))
        if self._may_reuse_tensors(name, item):
            self._reader.current = self._loaded_earlier(name, accessors(item).read)
        state = self._decode_for(name, item, coded)
        self._reader.current.clear()
        if isinstance(item, torch.optim.Optimizer):
            optimizers.load(item, accessors(item).load, state, moved=self._moved_parameters(item))
        else:
            accessors(item).load(state)

    def _moved_parameters(self, optimizer: torch.optim.Optimizer) -> set[torch.Tensor]:
        """Return an optimizer's parameters that were saved on the CPU but are no longer there."""
        parameters = optimizers.parameters_of(optimizer)
        candidates = {parameter for parameter in parameters if not parameter.is_cpu}
        # The states of ring mode do not list their parameters.
        saved = self._saved.description.parameters or range(len(self._stored))
        on_host = {index for index in saved if self._stored[index].device == "cpu"}
        if not candidates or len(on_host) == len(saved):
            return candidates
        indices = self._weight_indices() if on_host else {}
        return {
            parameter
            for parameter in candidates
            if indices.get(shard_identity(parameter)) in on_host
        }

    def _weight_indices(self) -> dict[Any, int]:
        """Return the saved index of each declared weight, by its current identity."""
        readers: dict[str, Callable[[], Any]] = {
            name: item.state_dict for name, item in self._items.modules().items()
        }
        readers |= {
            name: item.detach
            for name, item in self._items.values.items()
            if isinstance(item, torch.nn.Parameter)
        }

        indices = {}
        for name in sorted(readers.keys() & self._coded.keys()):
            saved = tensor_indices(self._coded_state(name))
            for path, tensor in self._current_tensors(readers[name]).items():
                key = shard_identity(tensor)
                if path in saved and key is not None:
                    indices[key] = saved[path]
        return indices

    def _decode_for(self, name: str, item: Any, coded: Any) -> Any:
        """Return the argument for a ``load_state_dict()`` that may copy or keep the tensors.

        The object receives new tensors, because its current ones may share memory with anything in
        the script. Sharded parameters and optimizer state have known owners, so they are
        overwritten and passed back, as ``set_state_dict`` expects. For all other tensors, that is
        the last resort on a full device.
        """
        if isinstance(item, deepspeed_items.EngineState):
            return decode(coded, self._reader.weight_reader(coded, {}))
        if isinstance(item, HeldModules):
            targets = self._reader.match(coded, self._current_tensors(item.restore_targets))
            return decode(coded, self._reader.weight_reader(coded, targets))

        indices = self._on_accelerator(coded)
        indices |= {
            path: index
            for path, index in tensor_indices(coded).items()
            if self._stored[index].sharded_like
        }
        targets = self._sharded_targets(item, coded, indices)

        with suppress(torch.OutOfMemoryError):
            return self._decode_into(coded, targets)
        if name in self._history.names:
            # Free the tensors that were kept from the earlier restore, and try again.
            self._reader.current.clear()
            self._reader.released.clear()
            with suppress(torch.OutOfMemoryError):
                return self._decode_into(coded, targets)

        report(
            f"warning: the device has no memory for a second copy of {name}, so State overwrites "
            "its current tensors; if they share memory with another object, create them with "
            "clone()"
        )
        return self._decode_into(coded, self._find_targets(item, indices))

    def _sharded_targets(
        self, item: Any, coded: Any, indices: Mapping[str, int]
    ) -> dict[int, torch.Tensor]:
        """Return an object's parameters and optimizer state, if any of them is sharded."""
        parameters = set(self._saved.description.parameters)
        prefixes = optimizers.state_prefixes(path for path, _ in leaves(coded, ""))
        owned = {
            path: index
            for path, index in indices.items()
            if index in parameters or path.startswith(prefixes)
        }
        if not any(self._stored[index].sharded_like for index in owned.values()):
            return {}
        return self._find_targets(item, owned)

    def _decode_into(self, coded: Any, targets: Mapping[int, torch.Tensor]) -> Any:
        @functools.cache
        def read(index: int) -> torch.Tensor:
            return self._reader.read(index, target=targets.get(index))

        return decode(coded, read)

    def _find_targets(self, item: Any, indices: Mapping[str, int]) -> dict[int, torch.Tensor]:
        """Return an object's tensors that the saved tensors with the same paths may overwrite."""
        current = self._current_tensors(accessors(item).read)
        if not current:
            return {}

        weights = self._weight_indices()
        weight_indices = set(weights.values())
        declared = self._declared_storages()
        targets = {}
        for path, index in indices.items():
            if path not in current or not self._reader.can_hold(current[path], index):
                continue
            # Tensors that share memory at the start of a run, such as a weight and its average, may
            # have separated.
            shard = dtensors.local(current[path])
            key = identity(shard)
            is_weight = key in weights or index in weight_indices
            if is_weight or shard.untyped_storage() in declared:
                owner = weights.get(key)
            else:
                owner = self._overwritten.setdefault(key, index)
            if owner == index:
                targets[index] = current[path]
        return targets

    def _current_tensors(self, read: Callable[[], Any]) -> dict[str, torch.Tensor]:
        """Return the tensors in an object's state by path, or none if it has no state yet."""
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
        return {path: tensors[index] for path, index in tensor_indices(coded).items()}

    def _on_accelerator(self, coded: Any) -> dict[str, int]:
        """Return the indices of a saved value's tensors that were on an accelerator, by path."""
        return {
            path: index
            for path, index in tensor_indices(coded).items()
            if self._stored[index].device != "cpu"
        }


def _is_transient(error: Exception) -> bool:
    """Return whether an error is due to a device or a peer, and not to a mismatched state."""
    is_device_error = isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError)
    return is_device_error or is_communication_error(error)


def _has_standard_load(module: torch.nn.Module) -> bool:
    return type(module).load_state_dict is torch.nn.Module.load_state_dict


def _gradients(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the gradients of a module by their paths in its extras."""
    return {
        f".grad.{name}": parameter.grad
        for name, parameter in module.named_parameters()
        if parameter.grad is not None
    }


def _gradient_indices(coded_extras: Any) -> set[int]:
    """Return the indices of the tensors in a module's extras that are used only as gradients."""
    indices = tensor_indices(coded_extras)
    other_uses = {index for path, index in indices.items() if not path.startswith(".grad.")}
    return set(indices.values()) - other_uses


def _load_weights(module: torch.nn.Module, state: dict[str, Any]) -> None:
    """Load a module strictly, except for keys that it saves but cannot load.

    A quantized layer has such keys.
    """
    if not _has_standard_load(module):
        module.load_state_dict(state)
        return

    missing, unexpected = module.load_state_dict(state, strict=False)
    if unexpected:
        unexpected = sorted(set(unexpected) - module.state_dict().keys())
    problems = []
    if missing:
        problems.append(f"Missing key(s) in state_dict: {_quoted(missing)}")
    if unexpected:
        problems.append(f"Unexpected key(s) in state_dict: {_quoted(unexpected)}")
    if problems:
        raise RuntimeError("; ".join(problems))


def _quoted(keys: list[str]) -> str:
    return format_names([f'"{key}"' for key in keys], _LISTED_KEYS)
