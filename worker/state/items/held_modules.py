"""Saves the modules and the optimized parameters that a Trainer has besides its model.

A *held* module is an attribute of a Trainer or a related object that is not declared in ``State``.
It may be much larger than the trained model, so only the tensors that a restart cannot recreate
are saved:

* A frozen teacher or reward model is not saved, because the restarted script loads it again. A
  saved digest detects whether the script has loaded different weights.
* A tensor whose checksum has changed, such as a BatchNorm statistic, is saved from then on.
* A copy of the trained weights, such as a moving average, is saved from the start.
"""

from __future__ import annotations

import collections
import functools
import sys
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import nn

from reknit._utils.imports import class_if_imported
from reknit.checkpoint.codec import has_plain_data
from reknit.worker.device.checksums import checksums
from reknit.worker.process.fields import fields
from reknit.worker.process.object_walker import Walk, named_members
from reknit.worker.process.script_misuse import advise
from reknit.worker.process.script_snapshot import is_user_file
from reknit.worker.state.tensors.dtensors import is_dtensor, local

from ._compat import is_partitioned, local_weights
from .frameworks import is_engine
from .modules import has_same_form, is_expanded, read_extras, set_buffer
from .optimizers import saved_parameters, undeclared_parameters

# A Trainer also holds its datasets, and searching them would slow down every snapshot.
_MAX_CONTAINER_LENGTH = 256
_MAX_CONTAINER_DEPTH = 2

_Tensors = dict[str, torch.Tensor]
_Checksums = dict[str, int]


class HeldModules:
    """The item that saves the modules in the attributes of ``owners``, except ``declared`` ones.

    It must be created before the first step or restore, because it records the checksums of the
    tensors as the script creates them. ``warn`` receives each reason why a resume may not be exact,
    and ``report_difference`` the reason why the current resume differs on this rank.
    ``is_saved_elsewhere`` returns whether another item saves a module that training has created.
    """

    def __init__(
        self,
        owners: Mapping[str, object],
        declared: Mapping[str, Any],
        warn: Callable[[str], None],
        report_difference: Callable[[str], None],
        *,
        ignored_attributes: Container[str] = (),
        is_saved_elsewhere: Callable[[nn.Module], bool] = lambda _: False,
    ) -> None:
        self._is_saved_elsewhere = is_saved_elsewhere
        self._owners = owners
        self._ignored_attributes = ignored_attributes
        self._declared = declared
        self._warn = warn
        self._report_difference = report_difference
        # The checksums of the tensors that a restart recreates, by module path and tensor name. A
        # module without an entry was created during training, and is not saved.
        self._unchanged = {path: self._reproducible(tensors) for path, _, tensors in self.tensors()}
        # The first checksums of each such module. One that keeps them may be a cache.
        self._late: weakref.WeakKeyDictionary[nn.Module, _Checksums] = weakref.WeakKeyDictionary()

    def modules(self) -> dict[str, Any]:
        """Return each held module that is not part of a declared one.

        Each call searches the owners again, because the script may replace a module during
        training.
        """
        seen = {id(part) for module in self._declared_modules() for part in module.modules()}
        modules = {}
        for owner_name, owner in self._owners.items():
            for name, value in list(getattr(owner, "__dict__", {}).items()):
                for path, module in _find_modules(f"{owner_name}.{name}", value):
                    if id(module) not in seen and name not in self._ignored_attributes:
                        seen.update(map(id, module.modules()))
                        modules[path] = module
        return modules

    def tensors(self) -> Iterator[tuple[str, nn.Module, _Tensors]]:
        """Reshard each module, and yield it with its path and the tensors that only it has."""
        for path, module in self.modules().items():
            _reshard(module)
            # A held module, such as a loss, may contain the declared model.
            declared = saved_parameters(self._declared)
            for model in self._declared_modules():
                declared.update(model.buffers())
            tensors = {
                name: tensor
                for name, tensor in (*module.named_parameters(), *module.named_buffers())
                if tensor not in declared and has_plain_data(_shard(tensor))
            }
            yield path, module, tensors

    def state_dict(self) -> dict[str, Any]:
        """Return the tensors that have ever changed, and a digest of the remaining parameters."""
        modules = {}
        lost = []
        for path, module, tensors in self.tensors():
            if self._is_saved_elsewhere(module):
                continue
            if path not in self._unchanged:
                current = _checksums(tensors, tensors)
                if self._late.setdefault(module, current) != current:
                    lost.append(path)
                if tensors:
                    self._warn(
                        f"{path} is created during training, so it is not saved; create it before "
                        "training"
                    )
                continue
            initial = self._unchanged[path]
            unchanged = dict(initial.items() & _checksums(tensors, initial).items())
            sharded = {name for name in tensors if is_dtensor(tensors[name])}
            if sharded - unchanged.keys():
                # A resize needs the shards of all ranks, including empty ones. Each rank decides
                # alone, so `SavedState` rejects a resize if only some ranks have saved them.
                unchanged = {name: unchanged[name] for name in unchanged.keys() - sharded}
            self._unchanged[path] = unchanged
            modules[path] = {
                "changed": {
                    name: local_weights(tensors[name])
                    for name in sorted(tensors.keys() - unchanged)
                },
                "transient": read_extras(module, gradients=False)["transient"],
                "digests": _digests(tensors, unchanged),
            }
        # The Trainer of transformers clears only the gradients of its model, so other gradients
        # outlive a step.
        parameters = {}
        for path, parameter in undeclared_parameters(self._declared).items():
            is_dense = parameter.grad is not None and not parameter.grad.is_sparse
            parameters[path] = parameter.detach(), parameter.grad if is_dense else None
        return {"modules": modules, "parameters": parameters, "lost": lost}

    def restore_targets(self) -> _Tensors:
        """Return the modules' tensors by the paths that they would have in :meth:`state_dict`."""
        return {
            # DeepSpeed keeps the data of a partitioned parameter in a separate tensor.
            f".modules.{path}.changed.{name}": torch.empty(0)
            if is_partitioned(tensor)
            else tensor.detach()
            for path, _, tensors in self.tensors()
            for name, tensor in tensors.items()
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Copy the saved tensors into the modules that exist both here and in ``saved``."""
        for engine in filter(is_engine, self.modules().values()):
            engine.empty_partition_cache()  # Gathered weights would become stale.
        for path, module, tensors in self.tensors():
            if path in saved["modules"]:
                self._load_module(path, module, tensors, saved["modules"][path])
        for path in saved.get("lost", ()):
            self._report_difference(
                f"{path} was created and changed during training, so it was not saved; create it "
                "before training"
            )
        parameters = undeclared_parameters(self._declared)
        for path, (values, gradient) in saved["parameters"].items():
            parameter = parameters[path]
            _overwrite(parameter, values)
            parameter.grad = None if gradient is None else gradient.to(parameter.device)

    def _load_module(
        self, path: str, module: nn.Module, tensors: _Tensors, saved: Mapping[str, Any]
    ) -> None:
        unchanged = self._unchanged.setdefault(path, {})
        layers = dict(module.named_modules())
        expanded = {}
        for name, values in saved["changed"].items():
            unchanged.pop(name, None)
            prefix, _, attribute = name.rpartition(".")
            if name in tensors:
                if is_expanded(tensors[name]) and has_same_form(tensors[name], values):
                    expanded[name] = values
                else:
                    _overwrite(tensors[name], values)
            elif name in saved["transient"] and prefix in layers:  # A forward pass has created it.
                set_buffer(layers[prefix], attribute, values, persistent=False)
            else:
                self._report_difference(
                    f"{path} has no tensor {name} yet; " + advise("pass the module to State")
                )
        # An expanded tensor is restored through its base. A replacement would no longer follow it.
        for name, values in expanded.items():
            if not torch.equal(_shard(tensors[name]).cpu(), local(values).cpu()):
                raise ValueError(
                    f"{path}.{name} has changed during training, but is a result of expand(), "
                    "which cannot be overwritten; create it with repeat() instead"
                )

        # The recorded checksums may be outdated, because a resume repeats some Trainer hooks.
        layout, digest = _digests(tensors, _checksums(tensors, unchanged))
        saved_layout, saved_digest = saved["digests"]
        if layout == saved_layout and digest != saved_digest:
            self._report_difference(
                f"{path} has other initial weights than before the restart, and weights that "
                "training has not changed are not saved; create it with the same weights at "
                "every start, or " + advise("pass it to State")
            )

    def _reproducible(self, tensors: _Tensors) -> dict[str, int]:
        """Return the checksums of a module's tensors, except for copies of the trained weights.

        A restarted script may copy other weights, as in a hook that runs again at the start of the
        epoch, so a copy is saved even while it is unchanged.
        """
        initial = _checksums(tensors, tensors)
        held = {initial[name] for name in tensors if isinstance(tensors[name], nn.Parameter)}
        if not held:
            return initial
        trained = self._declared_checksums(requires_grad=True)
        frozen = self._declared_checksums(requires_grad=False)
        if held - trained - frozen:  # Each parameter of a copy equals a declared one.
            return initial
        # A value that occurs in both sets, such as a bias of zeros, may copy a trained weight.
        frozen -= trained
        return {
            name: checksum
            for name, checksum in initial.items()
            if checksum in frozen or is_expanded(tensors[name])
        }

    def _declared_checksums(self, *, requires_grad: bool) -> set[int]:
        shards = []
        for model in self._declared_modules():
            _reshard(model)
            shards += [
                _shard(weight)
                for weight in model.parameters()
                if weight.requires_grad == requires_grad
            ]
        return set(checksums(list(filter(has_plain_data, shards))))

    def _declared_modules(self) -> list[nn.Module]:
        return [item for item in self._declared.values() if isinstance(item, nn.Module)]


def name_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Return objects by names that are stable across restarts, such as ``EarlyStopping-0``."""
    counts: collections.Counter[str] = collections.Counter()
    named = {}
    for instance in objects:
        kind = type(instance).__name__
        named[f"{kind}-{counts[kind]}"] = instance
        counts[kind] += 1
    return named


@functools.cache
def is_from_script(module: str) -> bool:
    """Return whether the Python module of this name belongs to the user's code."""
    file = getattr(sys.modules.get(module), "__file__", None)
    return module == "__main__" or bool(file and is_user_file(file))


def _find_modules(path: str, value: Any) -> Iterator[tuple[str, nn.Module]]:
    walk = Walk([(path, value)], depth_first=True)
    for visit in walk:
        kind = type(visit.value)  # `isinstance` would run the code of a proxy.
        if issubclass(kind, nn.Module):
            yield visit.path, visit.value
        elif visit.depth < _MAX_CONTAINER_DEPTH:
            if issubclass(kind, list | tuple | dict):
                members = named_members(visit.value, _MAX_CONTAINER_LENGTH, with_enums=True)
                walk.enter(visit, members)
            elif is_from_script(kind.__module__):  # For example, the keeper of a moving average.
                walk.enter(visit, fields(visit.value).items())


def _reshard(module: nn.Module) -> None:
    """Free the parameters that FSDP2 has kept gathered, as ``state_dict()`` does."""
    sharded: Any = class_if_imported("torch.distributed.fsdp", "FSDPModule")
    for part in module.modules():
        if isinstance(part, sharded):
            part.reshard()


def _shard(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if nn.parameter.is_lazy(tensor) else local(local_weights(tensor))


def _checksums(tensors: _Tensors, names: Container[str]) -> dict[str, int]:
    shards = {name: _shard(tensors[name]) for name in tensors if name in names}
    return dict(zip(shards, checksums(list(shards.values())), strict=True))


def _digests(tensors: _Tensors, unchanged: Mapping[str, int]) -> list[str]:
    """Return digests of the unchanged parameters' layout, and of the checksums in that layout."""
    layout: list[object] = [dist.get_world_size() if dist.is_initialized() else 1]
    values = []
    for name, tensor in tensors.items():
        # Buffers, and the padding of DeepSpeed's partitions, may contain uninitialized memory.
        if name in unchanged and isinstance(tensor, nn.Parameter) and not is_partitioned(tensor):
            layout += name, tensor.device.type
            values.append(unchanged[name])
    return [xxhash.xxh3_64_hexdigest(repr(part).encode()) for part in (layout, values)]


def _overwrite(tensor: torch.Tensor, saved: torch.Tensor) -> None:
    """Give a tensor its saved values, in place unless its shape or dtype differs."""
    target = _shard(tensor)
    source = local(saved)
    if has_same_form(target, source):
        with torch.inference_mode(target.is_inference()):
            target.copy_(source)
    elif isinstance(tensor, nn.Parameter) and target.shape != source.shape:
        raise ValueError(
            f"a parameter has the shape {list(target.shape)} instead of {list(source.shape)}"
        )
    else:
        # Training has resized a buffer, or converted the module.
        tensor.data = saved.to(tensor.device)
