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
from reknit.checkpoint.formats.non_tensor_codec import decode
from reknit.worker.state.adapters import _torchdata_compat, accelerate_items, deepspeed_items
from reknit.worker.state.group import report
from reknit.worker.state.tensors import module_extras
from reknit.worker.state.tensors.load_history import LoadHistory

from . import optimizers
from .held_modules import HeldModules
from .items import Items, accessors, is_data_source
from .live_tensors import LiveTensors, is_transient
from .optional_wrapper import with_saved_names
from .tensor_reader import (
    RestoreSource,
    TensorReader,
    tensor_indices,
    update_in_place,
)

_LOAD_ERRORS = (ValueError, RuntimeError, LookupError, TypeError, AssertionError)
"""The exceptions with which ``load_state_dict()`` rejects a mismatched state."""
_MAX_LISTED_KEYS = 5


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
        self._unchecked_names = unchecked
        self._items = items
        self._saved = saved
        # Each item is encoded as its kind and its state. A module's extras or a parameter's
        # gradient may follow. Tensors are replaced by indices into `_stored_tensors`.
        self._encoded_items = saved.description.items
        self._stored_tensors = saved.description.tensors
        self._live_tensors = LiveTensors(items, saved, self._reader)
        # The cleared gradients that are views of DDP's buckets and can be refilled, by parameter.
        self._bucket_views: dict[torch.Tensor, torch.Tensor] = {}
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
            self._reader.released_tensors.clear()
        self._reader.reusable_indices = self._live_tensors.unshared_indices(
            self._reader.released_tensors
        )
        self._load_all(with_tensors)
        self._load_all(self._of_kind(names, "value", "declared value"))

        for name, saved_extras in extras.items():
            with self._loading(name):
                if "grad" in saved_extras:
                    self._load_gradients(name, saved_extras)
        self._load_all([name for name in objects if name not in with_tensors])
        self.restore_generators(names)

        self._reader.released_tensors.clear()
        self._history.names.update(names)

    def restore_generators(self, names: Collection[str]) -> None:
        """Load those of the named items that are random number generators."""
        self._load_all(self._of_kind(names, "generator"))

    def decode(self, coded: Any) -> Any:
        """Deserialize a saved value. Tensors that were shared within that value remain shared."""
        return decode(coded, functools.cache(self._reader.read))

    def _kind(self, name: str) -> str:
        kind: str = self._encoded_items[name][0]
        return kind

    def _coded_state(self, name: str) -> Any:
        return self._encoded_items[name][1]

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
            if is_transient(error):
                raise
            raise StateError(
                f"failed to restore {name}: {type(error).__name__}: {error}",
                hint=(
                    "create the object as in the run that saved it, or start a new run with "
                    "--resume never"
                ),
            ) from error
        finally:
            self._reader.item_tensors.clear()

    def _free_optimizers(self, names: Collection[str]) -> set[str]:
        """Take the state from the optimizers that can load without it, and return their names."""
        freed = set()
        for name in names:
            with self._loading(name):
                item = accelerate_items.unwrap_optimizer(self._object(name))
                if optimizers.can_free_state(item):
                    self._reader.released_tensors |= self._loaded_earlier(
                        name, accessors(item).read
                    )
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
        return self._reader.match(self._coded_state(name), self._live_tensors.by_path(read))

    def _needs_device_memory(self, names: Collection[str]) -> bool:
        """Return whether copying some objects needs more device memory than the largest tensor."""
        indices: set[int] = set()
        for name in names:
            indices.update(self._accelerator_indices(self._coded_state(name)).values())
        needed = sum(self._stored_tensors[index].size for index in indices)
        largest = max((stored.size for stored in self._stored_tensors), default=0)
        return needed > largest

    def _object(self, name: str) -> Any:
        item = self._items.values.get(name)
        if item is None:
            raise StateError(
                f"the saved state contains {name}, but the script has not declared it",
                hint="pass it to State() before the loop",
            )
        item = self._items.stand_in(item)
        if self._saved.resized:
            return with_saved_names(item, self._encoded_items[name])
        return item

    def _load_module(self, name: str) -> dict[str, Any]:
        """Load a module except for its gradients, and return the extras that contain them."""
        module = self._object(name)
        coded_state = self._coded_state(name)
        targets = {}
        if self._is_loaded_in_place(name, module):
            targets = self._live_tensors.module_targets(coded_state, module)
        else:
            self._reader.item_tensors = self._loaded_earlier(name, module.state_dict)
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
        _, _, coded_extras = self._encoded_items[name]
        gradients = _gradient_indices(coded_extras)
        saved_devices: dict[int, torch.device] = {}

        def read_extra(index: int) -> torch.Tensor:
            if index in gradients and index not in self._reader.container_tensors:
                return self._reader.allocate(index, torch.device("meta"))
            tensor = read(index)
            saved_devices[id(tensor)] = self._reader.device(index)
            return tensor

        def to_saved_device(tensor: torch.Tensor) -> torch.Tensor:
            return tensor.to(saved_devices.get(id(tensor), tensor.device))

        extras: dict[str, Any] = decode(coded_extras, read_extra)
        if "grad" in extras:
            if name in self._history.names:
                self._reader.released_tensors |= self._reader.match(
                    coded_extras, _gradients(module)
                )
            self._bucket_views |= module_extras.clear_gradients(module)

        # A non-persistent buffer may depend on the rank or on the world size.
        module_extras.load_buffers(
            module, extras, transient=not self._saved.resized, to_saved_device=to_saved_device
        )
        return extras

    def _is_loaded_in_place(self, name: str, module: torch.nn.Module) -> bool:
        return name not in self._unchecked_names and _has_standard_load(module)

    def _load_in_place(
        self, module: torch.nn.Module, state: Any, targets: Mapping[int, torch.Tensor]
    ) -> None:
        """Load a state that contains a module's own tensors, and undo the changes of its hooks.

        A hook may overwrite a tensor, and rely on ``load_state_dict()`` to copy the saved values
        into it afterward.
        """
        weights = {self._stored_tensors[index]: tensor for index, tensor in targets.items()}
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
        _, _, coded_extras = self._encoded_items[name]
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
        kind, value, *gradient = self._encoded_items[name]
        is_on_accelerator = bool(self._accelerator_indices(value))
        if tensor_indices(value) and not is_on_accelerator:
            self._reader.item_tensors = self._loaded_earlier(name, lambda: self._items.values[name])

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
        return kind == "object" and name not in self._unchecked_names and not is_data_source(item)

    def _load_object(self, name: str, coded: Any) -> None:
        item = accelerate_items.unwrap_optimizer(self._object(name))
        if self._may_reuse_tensors(name, item):
            self._reader.item_tensors = self._loaded_earlier(name, accessors(item).read)
        state = self._decode_for(name, item, coded)
        self._reader.item_tensors.clear()
        if isinstance(item, torch.optim.Optimizer):
            optimizers.load(
                item, accessors(item).load, state, moved=self._live_tensors.moved_parameters(item)
            )
        else:
            accessors(item).load(state)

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
            targets = self._reader.match(coded, self._live_tensors.by_path(item.restore_targets))
            return decode(coded, self._reader.weight_reader(coded, targets))

        indices = self._accelerator_indices(coded)
        indices |= {
            path: index
            for path, index in tensor_indices(coded).items()
            if self._stored_tensors[index].sharded_like
        }
        targets = self._live_tensors.claim_sharded_targets(item, coded, indices)

        with suppress(torch.OutOfMemoryError):
            return self._decode_into(coded, targets)
        if name in self._history.names:
            # Free the tensors that were kept from the earlier restore, and try again.
            self._reader.item_tensors.clear()
            self._reader.released_tensors.clear()
            with suppress(torch.OutOfMemoryError):
                return self._decode_into(coded, targets)

        report(
            f"warning: the device has no memory for a second copy of {name}, so State overwrites "
            "its current tensors; if they share memory with another object, create them with "
            "clone()"
        )
        return self._decode_into(coded, self._live_tensors.claim_targets(item, indices))

    def _decode_into(self, coded: Any, targets: Mapping[int, torch.Tensor]) -> Any:
        @functools.cache
        def read(index: int) -> torch.Tensor:
            return self._reader.read(index, target=targets.get(index))

        return decode(coded, read)

    def _accelerator_indices(self, coded: Any) -> dict[str, int]:
        """Return the indices of a saved value's tensors that were on an accelerator, by path."""
        return {
            path: index
            for path, index in tensor_indices(coded).items()
            if self._stored_tensors[index].device != "cpu"
        }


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
    return format_names([f'"{key}"' for key in keys], _MAX_LISTED_KEYS)
