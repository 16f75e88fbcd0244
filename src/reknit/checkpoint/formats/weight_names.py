"""Which weights of a file are which of a model, by their names. Pure.

A model that was compiled or wrapped has other names than the model alone (`_orig_mod.0.weight`, `module.0.weight`):
they are the same weights. Everything else must be there, and nothing else, as with `load_state_dict(strict=True)`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Mapping

from reknit.runtime._torch_compat import WRAPPER_PREFIXES

_AROUND = "module."  # DistributedDataParallel, DataParallel, AveragedModel
COUNT = "n_averaged"  # a buffer of `torch.optim.swa_utils.AveragedModel` beside its copy of the model
USUAL = ("model", "state_dict", "model_state_dict")  # what people call a model's weights in a file with more in it


@dataclasses.dataclass(frozen=True, slots=True)
class Match:
    """How the weights of a file fit a model."""

    taken: Mapping[str, str]  # name in the model -> name in the file
    missing: tuple[str, ...] = ()  # names in the model
    unexpected: tuple[str, ...] = ()  # names in the file

    @property
    def whole(self) -> bool:
        """True if each has its place."""
        return not (self.missing or self.unexpected)


def without_wrapper(name: str, *, parallel: bool = False) -> str:
    """The name that a weight has in the model alone; `parallel`: that was given to `DistributedDataParallel`."""
    for wrapper in WRAPPER_PREFIXES:
        name = name.replace(wrapper, "")
    return name.removeprefix(_AROUND) if parallel else name


def plain(names: Collection[str]) -> dict[str, str]:
    """Each name, and the one that it has in the model alone; what belongs to an average itself is left out."""
    found = {name: without_wrapper(name) for name in names}
    if COUNT in found.values() and all(one == COUNT or one.startswith(_AROUND) for one in found.values()):
        found = {name: one.removeprefix(_AROUND) for name, one in found.items() if one != COUNT}
    return found


def _bare(names: Collection[str]) -> dict[str, str]:
    found = plain(names)
    while found and all(one.startswith(_AROUND) for one in found.values()):
        found = {name: one.removeprefix(_AROUND) for name, one in found.items()}
    return found


def match(theirs: Collection[str], ours: Mapping[str, int]) -> Match:
    """Match the names of a file with those of a model: as they are, else without what wrappers have put into them.

    Args:
        theirs: names in the file.
        ours: name in the model -> number of the tensor: tied ones have the same, and one of them is enough.
    """
    as_it_is: Callable[[Collection[str]], dict[str, str]] = lambda names: {name: name for name in names}  # noqa: E731
    found = [_match(rename(theirs), rename(ours), ours) for rename in (as_it_is, _bare)]
    return min(found, key=lambda one: len(one.missing) + len(one.unexpected))


def _match(theirs: Mapping[str, str], ours: Mapping[str, str], numbers: Mapping[str, int]) -> Match:
    there = {name: original for original, name in theirs.items()}
    taken = {name: there[one] for name, one in ours.items() if one in there}
    by_number = {numbers[name]: original for name, original in taken.items()}
    taken = {name: taken.get(name) or by_number[numbers[name]] for name in ours if numbers[name] in by_number}
    used = set(taken.values())
    return Match(
        taken,
        missing=tuple(name for name in ours if name not in taken),
        unexpected=tuple(name for name in theirs if name not in used),
    )


def choose(found: Mapping[str, Match], name: str, *, alone: bool) -> str | None:
    """Say which of a file's groups of weights are those of the model that is tracked as `name`; None: none of them.

    Args:
        found: path of a group in the file (`model`, `ema`, empty for the file itself) -> how it fits.
        name: what the script calls the model.
        alone: no other model is trained; then the group may have another name.

    Raises:
        LookupError: several fit, and no name tells which is meant; its arguments are their paths.
    """
    fits = [path for path, one in found.items() if one.whole]
    known = (name, *USUAL) if alone else (name,)
    for word in known:
        same = [path for path in fits if path.rpartition(".")[2] == word]
        if len(same) == 1:
            return same[0]
    if not alone or not fits:
        return None
    if len(fits) > 1:
        raise LookupError(*fits)
    return fits[0]
