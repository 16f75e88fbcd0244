"""Ring mode's view of a ``State``: its modules with their tensors, and its other objects."""

from __future__ import annotations

import gc
import itertools
import operator
import weakref
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack
from typing import Any, Literal, NamedTuple

import torch
from torch import nn

from reknit._compat.torch_internals import is_persistent, own_buffers, own_modules, own_parameters
from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.codec import Encoder, check_tensor, dtype_name, leaves
from reknit.worker.state.items import optimizers, quantized
from reknit.worker.state.items.items import Items, has_state_dict, is_rng, needs_object
from reknit.worker.state.items.parameter_groups import ScheduleFunctions
from reknit.worker.state.tensors.dtensors import packed_data

from .settings import RunSettings

ACCUMULATION_KEY = "reknit_rounds"  # The item that holds the schedule of gradient accumulation.

TensorKind = Literal["parameter", "buffer", "transient"]  # The last has `persistent=False`.

_KEYS = operator.methodcaller("keys")
_VALUES = operator.methodcaller("values")


class TensorLocation(NamedTuple):
    """The attribute of a submodule that holds a parameter or a buffer."""

    name: str  # It starts with the name of the item, as in `model.fc.weight`.
    kind: TensorKind
    module: nn.Module
    attribute: str
    tensor: Any  # None if the submodule has registered None.


class Tracked:
    """The live items of a ``State`` (or else ``objects``) by kind, in their declared order.

    Until ``items`` is frozen, the script may assign further objects, which `refresh` includes.
    After that, it can still replace layers inside a module, which `rescan_modules` detects.
    """

    def __init__(self, items: Items | None = None, /, **objects: object) -> None:
        self.items = Items(objects) if items is None else items
        self.caches: set[str] = set()  # The buffers that may differ between workers.
        self.unresumable_reason = ""  # Why the state must not be saved, although it could be.
        # The `requires_grad` flags and the `groups` before the first step.
        self.initially_trained: dict[str, bool] = {}
        self.initial_groups: dict[str, list[list[str]]] = {}
        self.schedule_functions = ScheduleFunctions(())
        self.further_settings: Mapping[str, Any] = {}  # See `RunSettings`.
        self.settings = RunSettings(Items({}), {})
        # An optimizer may keep a parameter after its layer was replaced.
        self._ever_tracked: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._version = 0
        self._bias_hooks = ExitStack()
        self.refresh()

    def refresh(self) -> None:
        """Include the objects that the script has assigned to its ``State`` in the meantime."""
        self.items.start_training()
        self.items.start_loop(0)
        for name in self.items.declared:
            if not name.isidentifier():
                raise StateError(
                    f"invalid name for an item of State: {name!r}", hint="use a Python identifier"
                )
        values = self.items.values.items()
        self.modules = self.items.modules()
        self.non_modules = {
            name: item for name, item in values if name not in self.modules and has_state_dict(item)
        }
        # These are reseeded for each slot instead of saved.
        self.generators = {name: item for name, item in values if is_rng(item)}
        self._members = [
            (name, item)
            for name, item in values
            if name not in self.items.declared and needs_object(item)
        ]
        self._scan_modules()

    def prepare(self, accumulation: object | None) -> None:
        """Complete the objects before the first step, and save any accumulation with them."""
        if accumulation is not None:
            self.items.replace(ACCUMULATION_KEY, accumulation)
            self.refresh()
        # A worker that has computed nothing must have the same parameters as its peers.
        self._bias_hooks = quantized.keep_bias_dtypes(self.modules.values())
        # A scaler initializes itself in `scale`, which a worker without slots never calls.
        device = next((parameter.device for _, parameter in self.parameters()), "cpu")
        for item in self.non_modules.values():
            if isinstance(item, torch.amp.GradScaler):
                item.scale(torch.zeros((), dtype=torch.float32, device=device))
        self.record_initial_setup()

    def record_initial_setup(self) -> None:
        """Record what the script trains, so that a load can distinguish edits from progress."""
        self.initially_trained = {name: weight.requires_grad for name, weight in self.parameters()}
        self.initial_groups = self.groups()
        self.settings = RunSettings(self.items, self.further_settings)
        self.schedule_functions = ScheduleFunctions(self.non_modules.values())

    def end_training(self) -> None:
        """Return the ``State`` to the script."""
        self.items.is_frozen = False
        self._bias_hooks.close()
        self.items.remove(ACCUMULATION_KEY)
        self.non_modules.pop(ACCUMULATION_KEY, None)

    def optimizers(self) -> dict[str, torch.optim.Optimizer]:
        """Return the optimizers, keyed by name."""
        return {
            name: item
            for name, item in self.non_modules.items()
            if isinstance(item, torch.optim.Optimizer)
        }

    def groups(self) -> dict[str, list[list[str]]]:
        """Return the parameter names in each optimizer's groups, with "" outside any module."""
        described = optimizers.describe(self.items.values)
        return {name: optimizer.groups for name, optimizer in described.items()}

    def other_items(self) -> dict[str, Any]:
        """Return the items that are saved in addition to the modules."""
        return self.non_modules | self.items.plain_values()

    def _scan_modules(self) -> None:
        self.layers = {  # As of the latest `rescan_modules`.
            path: module
            for name, root in self.modules.items()
            for path, module in root.named_modules(prefix=name)
        }
        self._tables = _Tables(self.layers.values())
        self._children = self._tables.children()
        self._parameters = _distinct(self.layers, own_parameters)
        self._ever_tracked.update({id(weight): weight for _, weight in self._with_scales()})
        self._version += 1

    def rescan_modules(self, *, quickly: bool = False) -> int:
        """Return a version that increases when modules or parameters are added or removed.

        A scan that runs ``quickly`` takes a third of the time. It misses only a renaming, and a
        replacement of the private dictionaries in which a module keeps its members.
        """
        tables = self._tables if quickly else _Tables(self.layers.values())
        is_renamed = tables is not self._tables and tables.names != self._tables.names
        children = tables.children()
        is_resized = len(children) != len(self._children)
        if is_renamed or is_resized or any(map(operator.is_not, children, self._children)):
            self._scan_modules()
        else:
            self._tables = tables
        return self._version

    def buffer_count(self) -> int:
        """Return the number of buffers in the modules that `rescan_modules` last found."""
        owned = filter(None, self._tables.buffers)
        return sum(buffer is not None for buffers in owned for buffer in buffers.values())

    def submodules(self) -> dict[str, nn.Module]:
        """Return the modules and all their submodules, keyed by name."""
        self.rescan_modules()
        return self.layers

    def owner(self, name: str) -> tuple[nn.Module, str]:
        """Return the module that owns a parameter or buffer, and the attribute's name."""
        root, *path, attribute = name.split(".")
        try:
            return self.modules[root].get_submodule(".".join(path)), attribute
        except (KeyError, AttributeError) as error:
            raise StateError(f"{name} does not belong to any tracked module: {error}") from error

    def tensor_locations(self) -> Iterator[TensorLocation]:
        """Yield every location, so that a shared tensor appears repeatedly."""
        for path, module in self.submodules().items():
            for name, parameter in own_parameters(module).items():
                yield TensorLocation(f"{path}.{name}", "parameter", module, name, parameter)
            for name, buffer in own_buffers(module).items():
                kind: TensorKind = "buffer" if is_persistent(module, name) else "transient"
                yield TensorLocation(f"{path}.{name}", kind, module, name, buffer)

    def parameters(self) -> list[tuple[str, nn.Parameter]]:
        """Return the distinct parameters with their names, and the scales of quantized ones."""
        self.rescan_modules()
        return self._with_scales()

    def _with_scales(self) -> list[tuple[str, nn.Parameter]]:
        parameters = self._parameters.copy()
        for name, module in self.modules.items():
            parameters += quantized.named_scales(module, name)
        return parameters

    def buffers(self) -> list[tuple[str, torch.Tensor]]:
        """Return the distinct buffers with their names, including the non-persistent ones."""
        return _distinct(self.submodules(), own_buffers)

    def trained_or_frozen(self) -> list[tuple[str, nn.Parameter]]:
        """Return the real parameters, except for averaged copies, which keep ``requires_grad``."""
        averaged: set[torch.Tensor] = set()
        for module in self.submodules().values():
            if isinstance(module, torch.optim.swa_utils.AveragedModel):
                averaged.update(module.parameters())
        return [each for each in self._parameters if each[1] not in averaged]

    def trained(self) -> list[tuple[str, nn.Parameter]]:
        """Return those of `trained_or_frozen` that require a gradient."""
        return [(name, weight) for name, weight in self.trained_or_frozen() if weight.requires_grad]

    def signature(self) -> dict[str, str]:
        """Return each tensor's dtype and shape, or raise `StateError` if it cannot be saved."""
        signature = {}
        for name, tensor in (*self.parameters(), *self.buffers()):
            check_tensor(packed_data(tensor), name)
            signature[name] = _form(tensor)
        return signature

    def check_members(self) -> None:
        """Reject ``optimizers[0] = other`` in a declared collection, which ``State`` cannot see."""
        values = self.items.values if self._members else {}
        for name, item in self._members:
            if values.get(name) is not item:
                raise UsageError(
                    f"{name} was replaced or removed after ring.steps was called, which a worker "
                    "that joins later would not repeat",
                    hint="put all objects into the list or dictionary before ring.steps",
                )

    def check_optimizer_parameters(self) -> None:
        """Reject an optimizer that updates an untracked tensor, which would differ by worker."""
        known = {id(buffer) for _, buffer in self.buffers()}.union(self._ever_tracked)
        for name, optimizer in self.optimizers().items():
            for number, group in enumerate(optimizer.param_groups):
                for index, tensor in enumerate(group["params"]):
                    if id(tensor) not in known:
                        raise StateError(
                            f"{name} updates a tensor that is in no tracked module: "
                            f"group {number}, index {index}, {_form(tensor)}",
                            hint="declare the module that owns it in the State too",
                        )


class _Tables:
    """The live dictionaries in which some modules keep their members.

    This avoids Python loops, because it runs several times per step for thousands of modules.
    """

    def __init__(self, layers: Collection[nn.Module]) -> None:
        self.buffers = list(map(own_buffers, layers))
        tables: list[Mapping[str, Any]] = [*map(own_modules, layers), *map(own_parameters, layers)]
        keys = itertools.chain.from_iterable(map(_KEYS, filter(None, tables)))
        self.names = list(map(len, tables)), list(keys)
        self._tables = tables
        # TorchScript, for example, has wrappers instead of dictionaries.
        self._are_plain = set(map(type, tables)) <= {dict, OrderedDict}

    def children(self) -> list[object]:
        """Return objects that stay identical for as long as the submodules and parameters do."""
        if self._are_plain:
            return gc.get_referents(*self._tables)
        return list(itertools.chain.from_iterable(map(_VALUES, filter(None, self._tables))))


def _distinct(
    layers: Mapping[str, nn.Module], table_of: Callable[[nn.Module], Mapping[str, Any]]
) -> list[tuple[str, Any]]:
    """Return each tensor with the first of its names."""
    first: dict[int, tuple[str, Any]] = {}
    for path, layer in layers.items():
        for name, tensor in table_of(layer).items():
            if tensor is not None:
                first.setdefault(id(tensor), (f"{path}.{name}", tensor))
    return list(first.values())


def _form(tensor: torch.Tensor) -> str:
    return f"{dtype_name(tensor.dtype)} {tuple(tensor.shape)}"


class Contents:
    """The encoded ``values`` and the live ``tensors`` of some items by path, for comparisons.

    An item that cannot be serialized has an entry in ``problems``.
    """

    def __init__(self, items: dict[str, Any]) -> None:
        tensors: dict[str, torch.Tensor] = {}
        self.tensors = tensors
        self.values: dict[str, Any] = {}
        self.problems: dict[str, str] = {}

        def add_tensor(tensor: torch.Tensor, path: str) -> int:
            check_tensor(packed_data(tensor), path)
            tensors[path] = tensor
            return 0  # The values are never decoded, so they need no index.

        for name, item in items.items():
            try:
                state = item.state_dict() if has_state_dict(item) else item
                encoder = Encoder(add_tensor, flatten=has_state_dict(item))
                self.values.update(leaves(encoder.encode(state, name), name))
            except StateError as error:
                self.problems[name] = str(error)
            except Exception as error:  # noqa: BLE001 - reknit's call must not fail the script.
                self.problems[name] = (
                    f"{name}.state_dict() failed ({type(error).__name__}: {error})"
                )
