"""Matches the tensor names in a weights file to the parameter names of a model.

Prefixes added by `torch.compile` or parallel wrappers (`_orig_mod.0.weight`, `module.0.weight`) are
ignored. Apart from that, the names must match exactly, as with `load_state_dict(strict=True)`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping

from reknit._compat.torch_internals import WRAPPER_PREFIXES

_MODULE_PREFIX = "module."  # Added by DistributedDataParallel, DataParallel and AveragedModel.
COUNT = "n_averaged"  # The buffer that identifies a `torch.optim.swa_utils.AveragedModel`.
# Common keys for the model in a training checkpoint.
COMMON_KEYS = ("model", "state_dict", "model_state_dict")


@dataclasses.dataclass(frozen=True, slots=True)
class Match:
    """The result of matching a file's tensor names to a model."""

    taken: Mapping[str, str]  # Maps names in the model to names in the file.
    missing: tuple[str, ...] = ()  # Names in the model that the file lacks.
    unexpected: tuple[str, ...] = ()  # Names in the file that the model lacks.

    @property
    def whole(self) -> bool:
        """Whether the weights file matches the model exactly, with no missing or unexpected keys."""
        return not (self.missing or self.unexpected)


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
    found = {name: strip_wrappers(name) for name in names}
    if COUNT in found.values() and all(
        item == COUNT or item.startswith(_MODULE_PREFIX) for item in found.values()
    ):
        found = {
            name: item.removeprefix(_MODULE_PREFIX) for name, item in found.items() if item != COUNT
        }
    return found


def _strip_all_prefixes(names: Collection[str]) -> dict[str, str]:
    found = unwrap_names(names)
    while found and all(item.startswith(_MODULE_PREFIX) for item in found.values()):
        found = {name: item.removeprefix(_MODULE_PREFIX) for name, item in found.items()}
    return found


def match(theirs: Collection[str], ours: Mapping[str, int]) -> Match:
    """Match a file's tensor names to a model's, either unchanged or with wrapper prefixes removed.

    Args:
        theirs: The names in the file.
        ours: Maps the model's names to tensor IDs. Tied tensors share an ID, and the file needs
            only one of their names.
    """
    unchanged: Callable[[Collection[str]], dict[str, str]] = lambda names: {
        name: name for name in names
    }  # noqa: E731
    found = [
        _match(rename(theirs), rename(ours), ours) for rename in (unchanged, _strip_all_prefixes)
    ]
    return min(found, key=lambda item: len(item.missing) + len(item.unexpected))


def _match(theirs: Mapping[str, str], ours: Mapping[str, str], numbers: Mapping[str, int]) -> Match:
    originals = {name: original for original, name in theirs.items()}
    taken = {name: originals[item] for name, item in ours.items() if item in originals}
    by_number = {numbers[name]: original for name, original in taken.items()}
    taken = {
        name: taken.get(name) or by_number[numbers[name]]
        for name in ours
        if numbers[name] in by_number
    }
    used = set(taken.values())
    return Match(
        taken,
        missing=tuple(name for name in ours if name not in taken),
        unexpected=tuple(name for name in theirs if name not in used),
    )


def choose(found: Mapping[str, Match], name: str, *, alone: bool) -> str | None:
    """Return the path of the state dict in a file that belongs to the model `name`, or None if none matches.

    Args:
        found: Maps the path of each state dict in the file (such as `model` or `ema`) to its match
            result.
        name: The name under which the script tracks the model.
        alone: Whether this is the only model, in which case the state dict may have any name.

    Raises:
        LookupError: If the choice is ambiguous. The exception's arguments are the matching paths.
    """
    matching = [path for path, item in found.items() if item.whole]
    known = (name, *COMMON_KEYS) if alone else (name,)
    for word in known:
        same = [path for path in matching if path.rpartition(".")[2] == word]
        if len(same) == 1:
            return same[0]
    if not alone or not matching:
        return None
    if len(matching) > 1:
        raise LookupError(*matching)
    return matching[0]
