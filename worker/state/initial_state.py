"""Implements ``--init-from``, which initializes a new run of either mode from a weights file or a checkpoint.

The weights are loaded into the trained models. A reknit checkpoint also provides the state that
optimizers keep for each parameter, such as Adam's moments and step counts. Learning rates,
schedulers and plain values describe the schedule of the new run, so they remain as the script has
created them.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from reknit._utils.errors import CheckpointError, StateError, UsageError
from reknit._utils.formatting import format_names
from reknit.checkpoint.formats.read_weights import find_groups, read_weights
from reknit.checkpoint.formats.weight_files import WeightFiles, weight_files
from reknit.checkpoint.formats.weight_names import COUNT, Match, choose, match, strip_wrappers
from reknit.worker.process.object_walker import walk

from .checkpoints.lazy import LazyCheckpoint
from .declared import optimizers
from .declared.capture import identity
from .declared.items import Items
from .tensors import dtensors
from .tensors.dtensors import is_dtensor, local

Tensors = Mapping[str, torch.Tensor]
_Pairs = dict[int, tuple[torch.Tensor, torch.Tensor]]
"""Live tensors and their sources, by the ID of the live tensor."""
_MAX_LISTED = 20
_LOAD_IN_SCRIPT_HINT = (
    "load the weights in the script before it copies the model: model.load_state_dict(…)"
)


def initialize(
    items: Items, path: str, digest: str, is_true_on_all: Callable[[bool], bool] = bool
) -> str:
    """Load the initial state into the items of a ``State``, and return a description of what was loaded.

    A declared copy of a trained model, such as a moving average or a teacher, receives the same
    weights.

    Args:
        items: The items. Their parameters may be DTensors.
        path: The argument of ``--init-from``.
        digest: Its digest at the time when the run was submitted.
        is_true_on_all: Returns whether a condition holds on all ranks.

    Raises:
        UsageError: If the file has no weights that match the models. The message lists missing and
            unexpected keys.
        CheckpointError: If the file is damaged, or has changed since the run was submitted.
    """
    if items.engines():
        raise UsageError(
            "--init-from cannot initialize a DeepSpeed engine, which has already partitioned its "
            "master weights",
            hint="load the weights in the script before it calls deepspeed.initialize()",
        )
    found = weight_files(path)
    if found.digest() != digest:
        raise CheckpointError(
            f"{path} contains different weights than it did when the run was submitted",
            hint=(
                "all nodes must see the same file, and it must not change until the first "
                "checkpoint is written"
            ),
        )
    _reject_copies_outside_modules(items)
    source = _Source(found)
    tensors = {name: _tensors(module) for name, module in items.modules().items()}
    models = {
        name: module for name, module in items.modules().items() if _trained_parameters(module)
    }
    loaded, pairs = _match_models(models, tensors, source, path)
    copies = []
    for name, own in tensors.items():
        if name not in loaded and (
            originals := _match_copy(own, [tensors[one] for one in loaded], is_true_on_all)
        ):
            copies.append(name)
            pairs |= {id(copy): (copy, pairs[id(original)][1]) for copy, original in originals}
    source.copy(pairs.values())
    notes = [f"initialized {', '.join(loaded)} from {path}"]
    notes += [f"also initialized the copies {', '.join(copies)}"] if copies else []
    if kept := [name for name in models if name not in loaded and name not in copies]:
        notes.append(f"did not change {', '.join(kept)}, for which the file has no weights")
    if source.checkpoint is not None:
        for name, item in items.values.items():
            if isinstance(item, torch.optim.Optimizer):
                notes.append(_load_optimizer(name, item, source.checkpoint, source.groups, pairs))
        notes.append("learning rates, schedulers and plain values start as the script has set them")
    return "; ".join(notes)


class _Source:
    """The state dicts of the models in a file.

    For a reknit checkpoint, their tensors are placeholders.
    """

    def __init__(self, found: WeightFiles) -> None:
        self.checkpoint = LazyCheckpoint(found.path) if found.form == "reknit" else None
        if self.checkpoint is None:
            self.groups = read_weights(found)
            return
        if not self.checkpoint.has_all_parameters:
            raise UsageError(
                f"the parameters in {found.path} differ between ranks and are not DTensors",
                hint=(
                    "such a checkpoint can only be resumed, with --resume and the same number of "
                    "ranks"
                ),
            )
        modules = [
            name
            for name, (kind, *_) in self.checkpoint.description.items.items()
            if kind == "module"
        ]
        self.groups = dict(
            find_groups({name: self.checkpoint.state_dict(name) for name in modules})
        )
        if not self.groups:
            raise UsageError(f"{found.path} contains no module with weights")

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor if self.checkpoint is None else self.checkpoint.read(tensor)

    def copy(self, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
        if self.checkpoint is not None:
            self.checkpoint.copy(pairs)
            return
        for target, value in pairs:
            whole = dtensors.own_block(value)
            dtensors.copy_overlap(local(target), dtensors.own_block(target), value.detach(), whole)


def _tensors(module: nn.Module) -> dict[str, torch.Tensor]:
    return {
        key: item
        for key, item in module.state_dict(keep_vars=True).items()
        if isinstance(item, torch.Tensor)
    }


def _trained_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that require a gradient, except those of an ``AveragedModel``, which are never trained."""
    averaged = {
        id(one)
        for part in module.modules()
        if isinstance(part, AveragedModel)
        for one in part.parameters()
    }
    return {
        name: one
        for name, one in module.named_parameters()
        if one.requires_grad and id(one) not in averaged
    }


def _match_models(
    models: Mapping[str, nn.Module], tensors: Mapping[str, Tensors], source: _Source, path: str
) -> tuple[list[str], _Pairs]:
    """Return the names of the models for which the source has weights, and the source of each of their tensors."""
    main = "model" if "model" in models else next(iter(models)) if len(models) == 1 else ""
    loaded: list[str] = []
    pairs: _Pairs = {}
    for name, model in models.items():
        numbers = {key: id(tensor) for key, tensor in tensors[name].items()}
        _check_writable(name, model, tensors[name])
        matches = {group: match(saved, numbers) for group, saved in source.groups.items()}
        without_averages = {
            group: item for group, item in matches.items() if COUNT not in source.groups[group]
        }
        if any(item.whole for item in without_averages.values()):
            # Prefer the model's own weights to a moving average in the same file.
            matches = without_averages
        if (group := _find_state_dict(path, name, matches, is_main_model=name == main)) is not None:
            values = {
                key: source.groups[group][theirs] for key, theirs in matches[group].taken.items()
            }
            pairs |= _pair(name, tensors[name], values, source)
            loaded.append(name)
    if not loaded:
        raise UsageError(
            f"cannot assign the weights in {path} to a model, because several are trained: "
            f"{', '.join(models)}"
            if models
            else "--init-from needs a trainable module in the State",
            hint="save the weights in one file under the names in the State: torch.save({'name': model.state_dict(), "
            "…}, path)",
        )
    return loaded, pairs


def _check_writable(name: str, model: nn.Module, tensors: Tensors) -> None:
    """Raise ``UsageError`` if writing to the tensors of a model's state dict would not change the model."""
    registered = dict(model.named_parameters(remove_duplicate=False)) | dict(
        model.named_buffers(remove_duplicate=False)
    )
    returned = set(map(id, tensors.values()))
    copied = {key for key, item in tensors.items() if registered.get(key, item) is not item}
    if copied := copied | {
        key for key, item in _trained_parameters(model).items() if id(item) not in returned
    }:
        raise UsageError(
            f"state_dict() of {name} omits or copies these tensors: "
            f"{format_names(sorted(copied), _MAX_LISTED)}",
            hint=_LOAD_IN_SCRIPT_HINT,
        )


def _find_state_dict(
    path: str, name: str, matches: Mapping[str, Match], *, is_main_model: bool
) -> str | None:
    """Return the name of the state dict in a weights file that matches a model, or None if there is none.

    Raises:
        UsageError: If several groups match, or if the model's group does not match its parameters.
    """
    own = [item for item in matches if item.rpartition(".")[2] == name]
    try:
        group = (
            None
            if own and not any(matches[item].whole for item in own)
            else choose(matches, name, alone=is_main_model)
        )
    except LookupError as error:
        raise UsageError(
            f"{path} contains several sets of weights that match {name}: "
            f"{', '.join(map(str, error.args))}",
            hint=(
                f"store the intended state dict under the key {name!r}, or save it in a separate "
                "file"
            ),
        ) from error
    if group is not None or not (is_main_model or own):
        return group
    nearest = min(
        (matches[item] for item in own or matches),
        key=lambda item: len(item.missing) + len(item.unexpected),
    )
    details = [
        f"{what}: {format_names(names, _MAX_LISTED)}"
        for what, names in (("missing", nearest.missing), ("unexpected", nearest.unexpected))
        if names
    ]
    raise UsageError(
        f"the weights in {path} do not match {name}; {'; '.join(details)}",
        hint=(
            "to load only some of the weights, do so in the script: model.load_state_dict(…, "
            "strict=False)"
        ),
    )


def _pair(name: str, tensors: Tensors, values: Tensors, source: _Source) -> _Pairs:
    """Pair a model's tensors with their new values, after checking their shapes and their ties."""
    mismatches = [
        f"{key} has shape {tuple(tensors[key].shape)} in the model and {tuple(value.shape)} in "
        "the file"
        for key, value in values.items()
        if tensors[key].shape != value.shape
    ]
    if mismatches:
        raise UsageError(
            f"the weights do not match {name}: {format_names(mismatches, _MAX_LISTED)}"
        )
    pairs: _Pairs = {}
    for key, value in values.items():
        _, known = pairs.setdefault(id(tensors[key]), (tensors[key], value))
        if known is not value and not torch.equal(source.read(known), source.read(value)):
            raise StateError(
                f"{name}.{key} is tied to a different parameter in the model, but has separate "
                "weights in the file"
            )
    return pairs


def _match_copy(
    own: Tensors, models: Iterable[Tensors], is_true_on_all: Callable[[bool], bool]
) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Pair each tensor in ``own`` with its original if ``own`` is a copy of one of ``models``, or return []."""
    for model in models:
        found = match(model, {key: id(tensor) for key, tensor in own.items()})
        pairs = [(own[key], model[source]) for key, source in found.taken.items()]
        if is_true_on_all(
            found.whole and bool(pairs) and all(_same_values(a, b) for a, b in pairs)
        ):
            return pairs
    return []


def _load_optimizer(
    name: str,
    optimizer: torch.optim.Optimizer,
    checkpoint: LazyCheckpoint,
    groups: Mapping[str, Tensors],
    pairs: _Pairs,
) -> str:
    """Load the saved state of each parameter that has received weights, and return a description of the result."""
    kind = optimizers.kind_of(optimizer)
    if not kind.startswith("torch.optim."):
        # Others may keep state in their parameter groups, where it cannot be told from the new
        # run's options.
        return f"{name} starts without state, because it is not an optimizer of torch.optim"
    candidates = [
        other for other, saved in checkpoint.description.optimizers.items() if saved.kind == kind
    ]
    if not candidates:
        return (
            f"{name} starts without state, because the checkpoint records no "
            f"{type(optimizer).__name__}"
        )
    saved: dict[int, Mapping[str, Any]] = {}
    for other in [name] if name in candidates else candidates:
        saved |= _states_by_weight(checkpoint, other, groups)
    state_dict = optimizer.state_dict()
    parameters = list(optimizers.numbered_parameters(optimizer, state_dict))
    copies: list[tuple[torch.Tensor, torch.Tensor]] = []
    states = {
        number: {
            key: _allocate(f"{name}.{key}", value, parameter, copies)
            for key, value in state.items()
        }
        for number, parameter in parameters
        if id(parameter) in pairs and (state := saved.get(id(pairs[id(parameter)][1])))
    }
    checkpoint.copy(copies)
    optimizer.load_state_dict({**state_dict, "state": state_dict["state"] | states})
    return f"loaded the state of {name} for {len(states)} of {len(parameters)} parameters"


def _states_by_weight(
    checkpoint: LazyCheckpoint, name: str, groups: Mapping[str, Tensors]
) -> dict[int, Any]:
    """Return a saved optimizer's state for each parameter, by the ID of that parameter's placeholder."""
    weights = {
        strip_wrappers(f"{root}.{key}"): one
        for root, group in groups.items()
        for key, one in group.items()
    }
    state_dict = checkpoint.state_dict(name)
    numbers = [number for group in state_dict["param_groups"] for number in group["params"]]
    names = [
        strip_wrappers(key)
        for group in checkpoint.description.optimizers[name].groups
        for key in group
    ]
    return {
        id(weights[key]): state_dict["state"].get(number)
        for number, key in zip(numbers, names, strict=True)
        if key in weights
    }


def _allocate(
    path: str, value: Any, parameter: torch.Tensor, copies: list[tuple[torch.Tensor, torch.Tensor]]
) -> Any:
    """Replace each placeholder in a parameter's optimizer state with a new tensor, and add both to ``copies``."""
    if isinstance(value, list):
        return [_allocate(path, element, parameter, copies) for element in value]
    if not isinstance(value, torch.Tensor):
        return value
    if value.shape == parameter.shape and not path.endswith(".step"):
        # It has the parameter's sharding and memory format.
        tensor = torch.empty_like(parameter, dtype=value.dtype)
    elif value.dim() and is_dtensor(parameter):
        raise UsageError(
            f"--init-from cannot shard {path}, because it does not have the shape of its parameter",
            hint="to load only the weights, export them first: reknit checkpoints export",
        )
    else:
        tensor = torch.empty_like(value, device="cpu")
    copies.append((tensor, value))
    return tensor


def _reject_copies_outside_modules(items: Items) -> None:
    """Raise ``UsageError`` if an item other than a module, such as an optimizer with master weights, has a copy."""
    weights = collections.defaultdict(list)
    declared = {
        id(parameter) for module in items.modules().values() for parameter in module.parameters()
    }
    for root, module in items.modules().items():
        for name, parameter in module.named_parameters(root):
            # A constant tensor, such as a zero bias, can equal other state without being its
            # source.
            if (shard := local(parameter)).numel() > 1 and (shard != shard.reshape(-1)[0]).any():
                weights[parameter.shape].append((name, parameter))
    # The attributes are searched, because `state_dict()` may have side effects before the first
    # step.
    others = {name: item for name, item in items.values.items() if not isinstance(item, nn.Module)}
    for root, path, held in walk(
        others, 3, lambda one: not isinstance(one, nn.Module | torch.Tensor)
    ):
        for value in held.parameters() if isinstance(held, nn.Module) else [held]:
            if not isinstance(value, torch.Tensor) or id(value) in declared:
                continue
            for name, parameter in weights.get(value.shape, ()):
                if _is_copy(local(value), local(parameter)):
                    message = (
                        f"--init-from would not update {root}.{path}, which is a copy of {name}"
                    )
                    raise UsageError(message, hint=_LOAD_IN_SCRIPT_HINT)


def _is_copy(value: torch.Tensor, original: torch.Tensor) -> bool:
    return _same_values(value, original) and identity(value) != identity(original)


def _same_values(a: torch.Tensor, b: torch.Tensor) -> bool:
    """Return whether two tensors have the same values, possibly in different precisions or on different devices."""
    a = local(a)
    b = local(b)
    kinds = [(t.shape, t.layout, t.is_meta, t.is_floating_point(), t.is_complex()) for t in (a, b)]
    if kinds[0] != kinds[1] or a.is_meta or a.layout != torch.strided:
        return False
    # Most tensors differ in their first elements, which avoids a large conversion.
    for count in (16, a.numel()):
        x = a.detach().reshape(-1)[:count]
        y = b.detach().reshape(-1)[:count]
        if not (torch.equal(x, y.to(x)) or torch.equal(x.to(y), y)):
            return False
    return True
