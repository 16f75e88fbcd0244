"""Implements ``--init-from``, which starts a run of either mode from weights or a checkpoint.

The weights are loaded into the trained models. A reknit checkpoint also provides the state that
optimizers keep for each parameter, such as Adam's moments and step counts. Learning rates,
schedulers and plain values describe the schedule of the new run, so they remain as the script has
created them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel

from reknit._utils.errors import CheckpointError, StateError, UsageError
from reknit._utils.formatting import format_names
from reknit.checkpoint.formats.read_weights import find_groups, read_weights
from reknit.checkpoint.formats.weight_files import WeightFiles, weight_files
from reknit.checkpoint.formats.weight_names import AVERAGED_MODEL_BUFFER, Match, choose, match

from . import weight_copies
from .checkpoints.lazy import LazyCheckpoint
from .declared.items import Items
from .initial_optimizer import load_optimizer
from .tensors import dtensors
from .tensors.dtensors import local


class _Pair(NamedTuple):
    """A live tensor, and the saved tensor whose values it receives."""

    target: torch.Tensor
    source: torch.Tensor


Tensors = Mapping[str, torch.Tensor]
_Pairs = dict[int, _Pair]  # By the ID of the target, so that tied tensors have one entry.

_MAX_LISTED = 20  # The number of keys that an error message lists.
_LOAD_IN_SCRIPT_HINT = (
    "load the weights in the script before it copies the model: model.load_state_dict(…)"
)


def initialize(
    items: Items, path: str, digest: str, is_true_on_all: Callable[[bool], bool] = bool
) -> str:
    """Load the initial state into the items of a ``State``, and describe what was loaded.

    A declared copy of a trained model, such as a moving average or a teacher, receives the same
    weights. All models are matched before any is changed. A later error, while reading the weights
    or loading an optimizer, leaves the items partly initialized.

    Args:
        items: The items. Their parameters may be DTensors.
        path: The argument of ``--init-from``.
        digest: Its digest at the time when the run was submitted.
        is_true_on_all: A collective that returns whether a condition holds on all ranks. If it is
            given, all ranks must call this function. By default, this process decides alone.

    Raises:
        UsageError: If the file has no weights that match the models. The message lists missing and
            unexpected keys.
        CheckpointError: If the file is damaged, or has changed since the run was submitted.
        StateError: If two parameters are tied in a model, but differ in the file.
    """
    if items.engines():
        raise UsageError(
            "--init-from cannot initialize a DeepSpeed engine, which has already partitioned its "
            "master weights",
            hint="load the weights in the script before it calls deepspeed.initialize()",
        )
    files = weight_files(path)
    if files.digest() != digest:
        raise CheckpointError(
            f"{path} contains different weights than it did when the run was submitted",
            hint=(
                "all nodes must see the same file, and it must not change until the first "
                "checkpoint is written"
            ),
        )
    _reject_copies_outside_modules(items)

    source = _Source(files)
    tensors = {name: _tensors(module) for name, module in items.modules().items()}
    models = {
        name: module for name, module in items.modules().items() if _trained_parameters(module)
    }
    matched, pairs = _match_models(models, tensors, source, path)

    # Copies are recognized by their values, so they must be found before the models change.
    copy_names, copy_pairs = _match_copies(tensors, matched, pairs, is_true_on_all)
    pairs |= copy_pairs
    source.copy(pairs.values())

    notes = [f"initialized {', '.join(matched)} from {path}"]
    if copy_names:
        notes.append(f"also initialized the copies {', '.join(copy_names)}")
    kept = [name for name in models if name not in matched + copy_names]
    if kept:
        notes.append(f"did not change {', '.join(kept)}, for which the file has no weights")
    if source.checkpoint is not None:
        origins = {target_id: pair.source for target_id, pair in pairs.items()}
        for name, item in items.values.items():
            if isinstance(item, torch.optim.Optimizer):
                note = load_optimizer(name, item, source.checkpoint, source.state_dicts, origins)
                notes.append(note)
        notes.append("learning rates, schedulers and plain values start as the script has set them")
    return "; ".join(notes)


class _Source:
    """The state dicts of the models in a file.

    For a reknit checkpoint, their tensors are *placeholders*, which have a shape and a dtype but
    no data. ``state_dicts`` keeps them alive, so their IDs identify the saved weights.

    Attributes:
        checkpoint: The reader of a reknit checkpoint, or ``None`` for a plain weights file.
        state_dicts: Each state dict by its dotted path in the file, such as ``"model"``.
    """

    def __init__(self, files: WeightFiles) -> None:
        self.checkpoint: LazyCheckpoint | None = None
        if files.form != "reknit":
            self.state_dicts = read_weights(files)
            return

        self.checkpoint = LazyCheckpoint(files.path)
        if not self.checkpoint.has_all_parameters:
            raise UsageError(
                f"the parameters in {files.path} differ between ranks and are not DTensors",
                hint=(
                    "such a checkpoint can only be resumed, with --resume and the same number of "
                    "ranks"
                ),
            )
        state_dicts = {
            name: self.checkpoint.state_dict(name)
            for name, (kind, *_) in self.checkpoint.description.items.items()
            if kind == "module"
        }
        self.state_dicts = dict(find_groups(state_dicts))
        if not self.state_dicts:
            raise UsageError(f"{files.path} contains no module with weights")

    def read(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the values of a tensor in ``state_dicts``."""
        if self.checkpoint is None:
            return tensor
        return self.checkpoint.read(tensor)

    def copy(self, pairs: Iterable[_Pair]) -> None:
        """Overwrite each target in place. A DTensor receives only this rank's shard."""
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
    """Return the parameters that require a gradient, except those of an ``AveragedModel``."""
    averaged: set[int] = set()
    for submodule in module.modules():
        if isinstance(submodule, AveragedModel):
            averaged.update(map(id, submodule.parameters()))
    return {
        name: parameter
        for name, parameter in module.named_parameters()
        if parameter.requires_grad and id(parameter) not in averaged
    }


def _match_models(
    models: Mapping[str, nn.Module], tensors: Mapping[str, Tensors], source: _Source, path: str
) -> tuple[list[str], _Pairs]:
    """Return the names of the models that the source has weights for, and their paired tensors."""
    matched: list[str] = []
    pairs: _Pairs = {}
    for name, model in models.items():
        _check_writable(name, model, tensors[name])
        matches = _match_state_dicts(tensors[name], source.state_dicts)
        is_main_model = name == "model" or len(models) == 1
        saved_name = _find_state_dict(path, name, matches, is_main_model=is_main_model)
        if saved_name is None:
            continue
        saved = source.state_dicts[saved_name]
        values = {key: saved[saved_key] for key, saved_key in matches[saved_name].taken.items()}
        pairs |= _pair(name, tensors[name], values, source)
        matched.append(name)
    if matched:
        return matched, pairs

    hint = (
        "save the weights in one file under the names in the State: "
        "torch.save({'name': model.state_dict(), …}, path)"
    )
    if not models:
        raise UsageError("--init-from needs a trainable module in the State", hint=hint)
    raise UsageError(
        f"cannot assign the weights in {path} to a model, because several are trained: "
        f"{', '.join(models)}",
        hint=hint,
    )


def _match_state_dicts(tensors: Tensors, state_dicts: Mapping[str, Tensors]) -> dict[str, Match]:
    """Return how well each state dict in a file matches the tensors of a model."""
    tensor_ids = {key: id(tensor) for key, tensor in tensors.items()}
    matches = {saved_name: match(saved, tensor_ids) for saved_name, saved in state_dicts.items()}

    # Prefer the model's own weights to a moving average in the same file.
    without_averages = {
        saved_name: matches[saved_name]
        for saved_name in state_dicts
        if AVERAGED_MODEL_BUFFER not in state_dicts[saved_name]
    }
    if any(candidate.is_complete for candidate in without_averages.values()):
        return without_averages
    return matches


def _check_writable(name: str, model: nn.Module, tensors: Tensors) -> None:
    """Raise ``UsageError`` if writing to a model's state dict would not change the model."""
    registered = dict(model.named_buffers(remove_duplicate=False))
    registered.update(model.named_parameters(remove_duplicate=False))
    returned = set(map(id, tensors.values()))
    copied = {key for key, item in tensors.items() if registered.get(key, item) is not item}
    omitted = {key for key, item in _trained_parameters(model).items() if id(item) not in returned}
    if unwritable := copied | omitted:
        raise UsageError(
            f"state_dict() of {name} omits or copies these tensors: "
            f"{format_names(sorted(unwritable), _MAX_LISTED)}",
            hint=_LOAD_IN_SCRIPT_HINT,
        )


def _find_state_dict(
    path: str, name: str, matches: Mapping[str, Match], *, is_main_model: bool
) -> str | None:
    """Return the name of the state dict in a weights file that matches a model, if there is one.

    The *main model* is named "model", or is the only trained one. It must receive weights, and
    accepts a state dict of any name. Any other model accepts only a state dict with its name.

    Raises:
        UsageError: If the choice is ambiguous, if the state dict with the model's name does not
            match, or if the main model has no match.
    """
    same_name = {key: result for key, result in matches.items() if key.rpartition(".")[2] == name}
    complete = [key for key, result in same_name.items() if result.is_complete]
    if same_name and not complete:
        raise _mismatch_error(path, name, same_name.values())

    try:
        saved_name = choose(matches, name, alone=is_main_model)
    except LookupError as error:
        raise _ambiguity_error(path, name, error.args) from error

    if saved_name is not None:
        return saved_name
    if len(complete) > 1:  # `choose` reports an ambiguity only for the main model.
        raise _ambiguity_error(path, name, complete)
    if is_main_model:
        raise _mismatch_error(path, name, matches.values())
    return None


def _ambiguity_error(path: str, name: str, saved_names: Iterable[str]) -> UsageError:
    return UsageError(
        f"{path} contains several sets of weights that match {name}: {', '.join(saved_names)}",
        hint=(
            f"store the intended state dict under the key {name!r}, or save it in a separate file"
        ),
    )


def _mismatch_error(path: str, name: str, candidates: Iterable[Match]) -> UsageError:
    """Return an error that lists how the most similar state dict differs from a model."""
    nearest = min(candidates, key=lambda item: len(item.missing) + len(item.unexpected))
    details = []
    if nearest.missing:
        details.append(f"missing: {format_names(nearest.missing, _MAX_LISTED)}")
    if nearest.unexpected:
        details.append(f"unexpected: {format_names(nearest.unexpected, _MAX_LISTED)}")
    return UsageError(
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
        first = pairs.setdefault(id(tensors[key]), _Pair(tensors[key], value)).source
        if first is not value and not torch.equal(source.read(first), source.read(value)):
            raise StateError(
                f"{name}.{key} is tied to a different parameter in the model, but has separate "
                "weights in the file"
            )
    return pairs


def _match_copies(
    tensors: Mapping[str, Tensors],
    matched: list[str],
    model_pairs: _Pairs,
    is_true_on_all: Callable[[bool], bool],
) -> tuple[list[str], _Pairs]:
    """Return the names of the ``matched`` models' copies, and their paired tensors."""
    originals = [tensors[name] for name in matched]
    names = []
    pairs: _Pairs = {}
    for name, candidate in tensors.items():
        if name in matched:
            continue
        copied = _match_copy(candidate, originals, is_true_on_all)
        if copied:
            names.append(name)
        for copy, original in copied:
            saved = model_pairs[id(original)].source
            pairs[id(copy)] = _Pair(copy, saved)
    return names, pairs


def _match_copy(
    tensors: Tensors, models: Iterable[Tensors], is_true_on_all: Callable[[bool], bool]
) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Return (copy, live original) for each tensor, or [] unless they are a copy of a model."""
    for model in models:
        matched = match(model, {key: id(tensor) for key, tensor in tensors.items()})
        pairs = [(tensors[key], model[source]) for key, source in matched.taken.items()]
        has_same_names = matched.is_complete and bool(pairs)
        is_copy = has_same_names and all(weight_copies.same_values(*pair) for pair in pairs)
        # Each rank compares only its shards, so all ranks must vote, even after a local mismatch.
        if is_true_on_all(is_copy):
            return pairs
    return []


def _reject_copies_outside_modules(items: Items) -> None:
    """Raise ``UsageError`` if an item other than a module holds a copy of a model's weights.

    For example, an optimizer clones the random initial weights as its fp32 master weights. Its
    first step would overwrite the weights that ``--init-from`` has loaded into the model.
    """
    copy = weight_copies.find_outside_modules(items)
    if copy is not None:
        raise UsageError(
            f"--init-from would not update {copy.path}, which is a copy of {copy.original}",
            hint=_LOAD_IN_SCRIPT_HINT,
        )
