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

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
import xxhash
from torch import nn

from reknit._utils.optional_classes import class_if_imported
from reknit.checkpoint.formats.non_tensor_codec import has_plain_data
from reknit.worker.state.items import _deepspeed_compat, deepspeed_items
from reknit.worker.state.tensors.checksums import checksums
from reknit.worker.state.tensors.dtensors import is_dtensor, local

from . import optimizers

# Larger or deeper containers hold data, and searching them would slow down every snapshot.
_MAX_CONTAINER_LENGTH = 256
_MAX_CONTAINER_DEPTH = 2


class HeldModules:
    """The item of a ``State`` that saves a Trainer's additional modules and parameters.

    It must be created before the first step, and before any weights are restored, because it
    records the checksums of the tensors as the script creates them.

    The constructor and all public methods except :meth:`modules` reshard the held FSDP2 modules, so
    they must not run during a forward or backward pass. Checkpoints store this structure::

        {
            "modules": {  # By the path of the attribute.
                "trainer.ref_model": {
                    "changed": {"norm.running_mean": tensor},
                    "digests": (layout, values),  # Of the parameters that are not saved.
                },
            },
            "parameters": {  # Those that a declared optimizer updates, but no declared module has.
                "optimizer.param_groups[1]['params'][0]": (tensor, dense_gradient_or_none),
            },
        }

    Args:
        owners: The objects whose attributes are searched for modules, by name.
        declared: The items of the ``State``, whose tensors this item omits.
        warn: Called with each reason why a resume may not be exact.
        report_difference: Called with the reason why the current resume differs on this rank.
    """

    def __init__(
        self,
        owners: Mapping[str, object],
        declared: Mapping[str, Any],
        warn: Callable[[str], None],
        report_difference: Callable[[str], None],
    ) -> None:
        self._owners = owners
        self._declared = declared
        self._warn = warn
        self._report_difference = report_difference
        # The checksums of the tensors that a restart recreates, by module path and tensor name.
        # All other tensors of these modules are saved. A save or a load removes tensors, and never
        # adds any. A module without an entry was created during training, and is not saved.
        self._unchanged_checksums: dict[str, dict[str, int]] = {}
        for path, tensors in self._reshard_and_collect().items():
            initial = _checksums(tensors)
            if any(isinstance(tensor, nn.Parameter) for tensor in tensors.values()):
                # The parameters are compared with the shards of the declared modules.
                for model in self._declared_modules():
                    _reshard(model)
            self._unchanged_checksums[path] = self._reproducible_checksums(tensors, initial)

    def state_dict(self) -> dict[str, Any]:
        """Return the tensors that have changed, and a digest of the remaining parameters.

        A changed tensor is marked, so that all later calls return it without another checksum.
        """
        modules = {}
        for path, tensors in self._reshard_and_collect().items():
            if path in self._unchanged_checksums:
                self._mark_changed(path, tensors)
                modules[path] = _module_state(tensors, self._unchanged_checksums[path])
            elif tensors:
                self._warn(
                    f"{path} is created during training, so it is not saved; create it before "
                    "training"
                )

        # The Trainer of transformers clears only the gradients of its model, so other gradients
        # outlive a step.
        parameters = {
            path: (parameter.detach(), _dense_gradient(parameter))
            for path, parameter in self._undeclared_parameters().items()
        }
        return {"modules": modules, "parameters": parameters}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Copy the saved tensors, which may be on the host, into the current ones.

        A module that exists only in the script or only in ``saved`` is skipped.

        Raises:
            KeyError: If the optimizers lack a saved parameter.
            ValueError: If a parameter has a different shape, or an expanded tensor has different
                values. Earlier tensors remain loaded.
        """
        for engine in filter(deepspeed_items.is_engine, self.modules().values()):
            engine.empty_partition_cache()  # Gathered weights would become stale.
        for path, tensors in self._reshard_and_collect().items():
            if path in saved["modules"]:
                module_state = saved["modules"][path]
                self._load_changed(path, tensors, module_state["changed"])
                self._verify_unchanged(path, tensors, module_state["digests"])

        parameters = self._undeclared_parameters()
        for path, (values, gradient) in saved["parameters"].items():
            parameter = parameters[path]
            _overwrite(parameter, values)
            parameter.grad = None if gradient is None else gradient.to(parameter.device)

    def restore_targets(self) -> dict[str, Any]:
        """Return the tensors into which a restore may read directly, to avoid a second copy.

        The result has the structure of :meth:`state_dict`. It omits the parameters that DeepSpeed
        has partitioned, because their data is in a separate tensor.
        """
        modules = {}
        for path, tensors in self._reshard_and_collect().items():
            whole = {
                name: tensor
                for name, tensor in tensors.items()
                if not _deepspeed_compat.is_partitioned(tensor)
            }
            modules[path] = {"changed": {name: tensor.detach() for name, tensor in whole.items()}}
        return {"modules": modules}

    def sharded_tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield the path and the value of each DTensor of the modules."""
        for path, tensors in self._reshard_and_collect().items():
            for name, tensor in tensors.items():
                if is_dtensor(tensor):
                    yield f"{path}.{name}", tensor

    def _reproducible_checksums(
        self, tensors: Mapping[str, torch.Tensor], initial_checksums: dict[str, int]
    ) -> dict[str, int]:
        """Return the checksums of a module's tensors, except for copies of the trained weights.

        For example, an exponential moving average starts as a copy of the model. A restarted script
        may copy other weights, as in a hook that runs again at the start of the epoch, so the
        average is saved even while it is unchanged. The exceptions are its copies of frozen
        weights, which are reproducible, and expanded tensors, which a restore cannot write.
        """
        held_checksums = {
            initial_checksums[name]
            for name, tensor in tensors.items()
            if isinstance(tensor, nn.Parameter)
        }
        if not held_checksums:
            return initial_checksums

        trained_checksums = self._declared_checksums(requires_grad=True)
        frozen_checksums = self._declared_checksums(requires_grad=False)
        # The module is a copy if each of its parameters equals a declared parameter.
        is_copy = held_checksums <= trained_checksums | frozen_checksums
        if not is_copy:
            return initial_checksums

        # A value that occurs in both sets, such as a bias of zeros, may copy a trained weight.
        constant_checksums = frozen_checksums - trained_checksums
        return {
            name: checksum
            for name, checksum in initial_checksums.items()
            if checksum in constant_checksums or _is_expanded(tensors[name])
        }

    def _declared_checksums(self, *, requires_grad: bool) -> set[int]:
        """Return the checksums of the declared modules' trained or frozen parameters."""
        shards = [
            _shard(parameter)
            for model in self._declared_modules()
            for parameter in model.parameters()
            if parameter.requires_grad == requires_grad
        ]
        return set(checksums(list(filter(has_plain_data, shards))))

    def _declared_modules(self) -> list[nn.Module]:
        return [item for item in self._declared.values() if isinstance(item, nn.Module)]

    def _mark_changed(self, path: str, tensors: Mapping[str, torch.Tensor]) -> None:
        """Drop the checksums of a module's changed tensors, so that they are saved from now on."""
        initial = self._unchanged_checksums[path]
        current = _checksums({name: tensor for name, tensor in tensors.items() if name in initial})
        changed = {
            name for name in tensors if name not in initial or current[name] != initial[name]
        }
        sharded = {name for name, tensor in tensors.items() if is_dtensor(tensor)}
        if changed & sharded:
            # A resize needs the shards of all ranks, including empty ones. Each rank decides alone,
            # so `SavedState` rejects a resize if it finds that only some ranks have saved them.
            changed |= sharded

        self._unchanged_checksums[path] = {
            name: checksum for name, checksum in current.items() if name not in changed
        }

    def _load_changed(
        self, path: str, tensors: Mapping[str, torch.Tensor], saved: Mapping[str, torch.Tensor]
    ) -> None:
        """Load a module's saved tensors, and mark them as changed, so that they are saved again."""
        unchanged = self._unchanged_checksums.setdefault(path, {})
        expanded = []
        for name, values in saved.items():
            unchanged.pop(name, None)
            if name not in tensors:
                self._warn(f"{path} has no tensor {name} yet; pass the module to State")
            elif _is_expanded(tensors[name]) and _has_same_form(tensors[name], values):
                expanded.append(name)
            else:
                _overwrite(tensors[name], values)

        # An expanded tensor is restored through its base. A replacement would no longer follow it.
        for name in expanded:
            if not torch.equal(_shard(tensors[name]).cpu(), local(saved[name]).cpu()):
                raise ValueError(
                    f"{path}.{name} has changed during training, but is a result of expand(), "
                    "which cannot be overwritten; create it with repeat() instead"
                )

    def _verify_unchanged(
        self, path: str, tensors: Mapping[str, torch.Tensor], saved_digests: tuple[str, str]
    ) -> None:
        """Report a difference if the script has not recreated the parameters that were not saved.

        A changed layout, as after a resize, makes the digests incomparable and is not reported.
        """
        unchanged = self._unchanged_checksums[path]
        # The recorded checksums may be outdated, because a resume repeats some Trainer hooks.
        current = _checksums(
            {name: tensor for name, tensor in tensors.items() if name in unchanged}
        )
        layout, digest = _digests(tensors, current)
        saved_layout, saved_digest = saved_digests
        if layout == saved_layout and digest != saved_digest:
            self._report_difference(
                f"{path} has other initial weights than before the restart, and weights that "
                "training has not changed are not saved; create it with the same weights at "
                "every start, or pass it to State"
            )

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
                    if id(module) not in seen:
                        seen.update(map(id, module.modules()))
                        modules[path] = module
        return modules

    def _reshard_and_collect(self) -> dict[str, dict[str, torch.Tensor]]:
        """Reshard the modules, and return the tensors that can be saved, by module and name."""
        tensors = {}
        for path, module in self.modules().items():
            _reshard(module)
            declared = optimizers.saved_parameters(self._declared)
            named = (*module.named_parameters(), *module.named_buffers())
            tensors[path] = {
                name: tensor
                for name, tensor in named
                if id(tensor) not in declared and has_plain_data(_shard(tensor))
            }
        return tensors

    def _undeclared_parameters(self) -> dict[str, torch.Tensor]:
        return optimizers.undeclared_parameters(self._declared)


def name_by_class(objects: Iterable[Any]) -> dict[str, Any]:
    """Return objects by names that are stable across restarts, such as ``EarlyStopping-0``."""
    groups: dict[str, list[Any]] = {}
    for instance in objects:
        groups.setdefault(type(instance).__name__, []).append(instance)
    return {
        f"{name}-{number}": instance
        for name, group in groups.items()
        for number, instance in enumerate(group)
    }


def _module_state(
    tensors: Mapping[str, torch.Tensor], unchanged: Mapping[str, int]
) -> dict[str, Any]:
    """Return the saved form of a module, given the checksums of its ``unchanged`` tensors."""
    changed = sorted(tensors.keys() - unchanged.keys())
    weights = {name: _deepspeed_compat.local_weights(tensors[name]) for name in changed}
    return {"changed": weights, "digests": _digests(tensors, unchanged)}


def _find_modules(
    path: str, value: Any, depth: int = _MAX_CONTAINER_DEPTH
) -> Iterator[tuple[str, nn.Module]]:
    kind = type(value)  # `isinstance` would run the code of a proxy.
    if issubclass(kind, nn.Module):
        yield path, value
    elif depth and issubclass(kind, list | tuple | dict) and len(value) <= _MAX_CONTAINER_LENGTH:
        members = value.items() if isinstance(value, dict) else enumerate(value)
        for key, element in list(members):
            if isinstance(key, str | int):
                yield from _find_modules(f"{path}.{key}", element, depth - 1)


def _reshard(module: nn.Module) -> None:
    """Free the parameters that FSDP2 has kept gathered, as ``state_dict()`` does."""
    sharded: Any = class_if_imported("torch.distributed.fsdp", "FSDPModule")
    for part in module.modules():
        if isinstance(part, sharded):
            part.reshard()


def _is_expanded(tensor: torch.Tensor) -> bool:
    """Return whether elements share memory, so that neither script nor restore can write them."""
    dimensions = zip(tensor.stride(), tensor.shape, strict=True)
    return any(stride == 0 and size > 1 for stride, size in dimensions)


def _has_same_form(left: torch.Tensor, right: torch.Tensor) -> bool:
    return (left.shape, left.dtype) == (right.shape, right.dtype)


def _shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's part of a tensor. An uninitialized lazy parameter has no data to read."""
    if nn.parameter.is_lazy(tensor):
        return tensor
    return local(_deepspeed_compat.local_weights(tensor))


def _checksums(tensors: Mapping[str, torch.Tensor]) -> dict[str, int]:
    shards = [_shard(tensor) for tensor in tensors.values()]
    return dict(zip(tensors, checksums(shards), strict=True))


def _digests(tensors: Mapping[str, torch.Tensor], unchanged: Mapping[str, int]) -> tuple[str, str]:
    """Return digests of the layout and the values of the unchanged parameters.

    Checksums depend on the layout, which includes the world size and the device types. Two digests
    of the values are therefore comparable only if the digests of their layouts are equal.
    """
    world_size = dist.get_world_size() if dist.is_initialized() else 1
    names = [
        name for name in tensors if name in unchanged and _is_unpartitioned_parameter(tensors[name])
    ]
    layout = world_size, [(name, tensors[name].device.type) for name in names]
    values = [unchanged[name] for name in names]
    layout_digest = xxhash.xxh3_64_hexdigest(repr(layout).encode())
    values_digest = xxhash.xxh3_64_hexdigest(repr(values).encode())
    return layout_digest, values_digest


def _is_unpartitioned_parameter(tensor: torch.Tensor) -> bool:
    # Buffers, and the padding of DeepSpeed's partitions, may contain uninitialized memory.
    return isinstance(tensor, nn.Parameter) and not _deepspeed_compat.is_partitioned(tensor)


def _dense_gradient(parameter: torch.Tensor) -> torch.Tensor | None:
    gradient = parameter.grad
    if gradient is None or gradient.is_sparse:
        return None
    return gradient


def _overwrite(tensor: torch.Tensor, saved: torch.Tensor) -> None:
    """Give a tensor its saved values, in place unless its shape or dtype differs."""
    target = _shard(tensor)
    source = local(saved)
    if _has_same_form(target, source):
        with torch.inference_mode(target.is_inference()):
            target.copy_(source)
    elif isinstance(tensor, nn.Parameter) and target.shape != source.shape:
        raise ValueError(
            f"a parameter has the shape {list(target.shape)} instead of {list(source.shape)}"
        )
    else:
        # Training has resized a buffer, or converted the module.
        tensor.data = saved.to(tensor.device)
