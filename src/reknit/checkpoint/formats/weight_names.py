"""Matches the tensor names in a weights file to the parameter names of a model.

Prefixes added by `torch.compile` or parallel wrappers (`_orig_mod.0.weight`, `module.0.weight`) are
ignored. Apart from that, the names must match exactly, as with `load_state_dict(strict=True)`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping

from reknit._compat.torch_internals import WRAPPER_PREFIXES

# Added by DistributedDataParallel, DataParallel and AveragedModel.
_MODULE_PREFIX = "module."
# The buffer that identifies a `torch.optim.swa_utils.AveragedModel`.
AVERAGED_MODEL_BUFFER = "n_averaged"
# Common keys for the model in a training checkpoint.
COMMON_KEYS = ("model", "state_dict", "model_state_dict")


@dataclasses.dataclass(frozen=True, slots=True)
class Match:
    """The result of matching a file's tensor names to a model."""

    taken: Mapping[str, str]  # Maps names in the model to names in the file.
    missing: tuple[str, ...] = ()  # Names in the model that the file lacks.
    unexpected: tuple[str, ...] = ()  # Names in the file that the model lacks.

    @property
    def is_complete(self) -> bool:
        """Whether the file matches the model, with no missing or unexpected keys."""
        return not (self.missing or self.unexpected)


def join_path(path: str, key: object) -> str:
    """Append a key to a dotted path in a nested state dict. The top level has the empty path."""
    return f"{path}.{key}" if path else str(key)


def strip_wrappers(name: str, *, parallel: bool = False) -> str:
    """Remove wrapper prefixes from a parameter name.

    Set `parallel` to also remove DDP's `module.` prefix.
    """
    for wrapper in WRAPPER_PREFIXES:
        name = name.replace(wrapper, "")
    return name.removeprefix(_MODULE_PREFIX) if parallel else name


def unwrap_names(names: Collection[str]) -> dict[str, str]:
    """Map each state dict key to the corresponding key of the unwrapped model.

    Prefixes such as `_orig_mod.` are removed, and the `n_averaged` buffer of an `AveragedModel` is
    omitted.
    """
    stripped = {name: strip_wrappers(name) for name in names}
    outside_module = {key for key in stripped.values() if not key.startswith(_MODULE_PREFIX)}
    is_averaged_model = outside_module == {AVERAGED_MODEL_BUFFER}
    if not is_averaged_model:
        return stripped
    return {
        name: key.removeprefix(_MODULE_PREFIX)
        for name, key in stripped.items()
        if key != AVERAGED_MODEL_BUFFER
    }


def _strip_all_prefixes(names: Collection[str]) -> dict[str, str]:
    renamed = unwrap_names(names)
    while renamed and all(item.startswith(_MODULE_PREFIX) for item in renamed.values()):
        renamed = {name: item.removeprefix(_MODULE_PREFIX) for name, item in renamed.items()}
    return renamed


def match(file_names: Collection[str], model_names: Mapping[str, int]) -> Match:
    """Match a file's tensor names to a model's, either unchanged or with wrapper prefixes removed.

    Args:
        file_names: The names in the file.
        model_names: Maps the model's names to tensor IDs. Tied tensors share an ID, and the file
            needs only one of their names.
    """
    literal = _match(_unchanged(file_names), _unchanged(model_names), model_names)
    stripped = _match(
        _strip_all_prefixes(file_names), _strip_all_prefixes(model_names), model_names
    )
    return min(literal, stripped, key=lambda result: len(result.missing) + len(result.unexpected))


def _unchanged(names: Collection[str]) -> dict[str, str]:
    return {name: name for name in names}


def _match(
    file_names: Mapping[str, str], model_names: Mapping[str, str], tensor_ids: Mapping[str, int]
) -> Match:
    """Match the tensors whose normalized names are equal.

    `file_names` and `model_names` map original names to normalized ones. `tensor_ids` is keyed by
    the model's original names.
    """
    file_name_by_normalized = {
        normalized: file_name for file_name, normalized in file_names.items()
    }
    file_name_by_tensor = {
        tensor_ids[model_name]: file_name_by_normalized[normalized]
        for model_name, normalized in model_names.items()
        if normalized in file_name_by_normalized
    }

    taken = {}
    for model_name, normalized in model_names.items():
        if normalized in file_name_by_normalized:
            taken[model_name] = file_name_by_normalized[normalized]
        elif tensor_ids[model_name] in file_name_by_tensor:
            # A tied tensor that the file lacks is read from one of its other names.
            taken[model_name] = file_name_by_tensor[tensor_ids[model_name]]

    used = set(taken.values())
    missing = tuple(name for name in model_names if name not in taken)
    unexpected = tuple(name for name in file_names if name not in used)
    return Match(taken, missing, unexpected)


def choose(matches: Mapping[str, Match], name: str, *, alone: bool) -> str | None:
    """Return the path of the state dict in a file that belongs to the model `name`, if any.

    Args:
        matches: Maps the path of each state dict in the file (such as `model` or `ema`) to its
            match result.
        name: The name under which the script tracks the model.
        alone: Whether this is the main or only model, whose state dict may have any name.

    Raises:
        LookupError: If the choice is ambiguous. The exception's arguments are the matching paths.
    """
    matching = [path for path, item in matches.items() if item.is_complete]
    preferred_keys = (name, *COMMON_KEYS) if alone else (name,)
    for key in preferred_keys:
        same = [path for path in matching if path.rpartition(".")[2] == key]
        if len(same) == 1:
            return same[0]
    if not alone or not matching:
        return None
    if len(matching) > 1:
        raise LookupError(*matching)
    return matching[0]
