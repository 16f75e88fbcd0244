"""`--init-from`: a new run begins with the weights of a file, in place of those that its script has built.

One worker reads them when nobody has the run's state and no checkpoint of it; the others get them from that one, as
they get any state. The optimizer, schedules and counters stay as the script has made them.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping

import torch

from reknit.checkpoint.formats.read_weights import read_weights
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.formats.weight_names import COUNT, Match, choose, match
from reknit.runtime.errors import CheckpointError, StateError, UsageError
from reknit.runtime.formatting import some
from reknit.worker.process.object_walker import walk
from reknit.worker.state.tracked import Tracked

Tensors = Mapping[str, torch.Tensor]
_LISTED = 20
_IN_THE_SCRIPT = "load them in the script, before the copy is made: model.load_state_dict(…)"


def take(tracked: Tracked, path: str, digest: str) -> str:
    """Put the weights of a file into the models that are trained, and return what was done, in words.

    A tracked copy that was made of such a model (an average, a teacher) follows it.

    Raises:
        UsageError: the file holds no weights, or those of another model: says what is missing and what is unexpected.
        CheckpointError: it is not the file that the run was submitted with.
    """
    found = weight_files(path)
    if found.digest() != digest:
        raise CheckpointError(
            f"{path} holds other weights here than when the run was submitted",
            hint="all nodes must see the same file, and it must stay as it is until the first checkpoint",
        )
    groups = read_weights(found)
    trained = {id(parameter) for _, parameter in tracked.trained()}
    models = {n: m for n, m in tracked.modules.items() if any(id(p) in trained for p in m.parameters())}
    main = "model" if "model" in models else next(iter(models), "") if len(models) == 1 else ""
    new: dict[int, torch.Tensor] = {}
    loaded: dict[str, Tensors] = {}
    for name, model in models.items():
        here = _tensors(model)
        held = {
            **dict(model.named_parameters(remove_duplicate=False)),
            **dict(model.named_buffers(remove_duplicate=False)),
        }
        if apart := [key for key, one in here.items() if key in held and held[key] is not one]:
            raise UsageError(f"state_dict() of {name} gives copies: {some(apart, _LISTED)}", hint=_IN_THE_SCRIPT)
        numbers = {key: id(tensor) for key, tensor in here.items()}
        fits = {group: match(tensors, numbers) for group, tensors in groups.items()}
        models_own = {group: one for group, one in fits.items() if COUNT not in groups[group]}
        if any(one.whole for one in models_own.values()):
            fits = models_own  # an average beside the model is not meant
        group = _group_of(path, name, fits, alone=name == main)
        if group is not None:
            new |= _values(name, here, {key: groups[group][there] for key, there in fits[group].taken.items()})
            loaded[name] = here
    if not loaded:
        raise UsageError(
            f"{path} does not say which weights are whose: {', '.join(models)} are trained",
            hint="put them into one file under these names: torch.save({'name': model.state_dict(), …}, path)",
        )
    others = {name: _tensors(module) for name, module in tracked.modules.items() if name not in loaded}
    copies = {name: like for name, own in others.items() if (like := _copied_from(own, loaded.values()))}
    olds = {id(tensor): tensor for here in loaded.values() for tensor in here.values()}
    with torch.no_grad():
        follow = [(own, new[id(one)]) for like in copies.values() for own, one in like if id(one) in new]
        for tensor, value in (*((olds[number], value) for number, value in new.items() if number in olds), *follow):
            tensor.copy_(value)
    said = f"{', '.join(loaded)} began with the weights in {path}"
    said += f"; so did {', '.join(copies)}, which were copies" if copies else ""
    kept = [name for name in models if name not in loaded and name not in copies]
    return said + (f"; {', '.join(kept)} began as built: the file has nothing under that name" if kept else "")


def reject_tracked_copies(tracked: Tracked) -> None:
    """Reject copies of the weights in tracked objects other than modules, which `take` would leave unchanged.

    Raises:
        UsageError: If such an object, for example an optimizer with master weights, holds a copy of a parameter.
    """
    weights = collections.defaultdict(list)
    for name, parameter in tracked.parameters():
        # A constant tensor, such as a zero bias, can equal other state without being its source.
        if parameter.numel() > 1 and (parameter != parameter.reshape(-1)[0]).any():
            weights[parameter.shape].append((name, parameter))
    own = {tensor.data_ptr() for module in tracked.modules.values() for tensor in _tensors(module).values()}
    for root, path, value in walk({name: one.state_dict() for name, one in tracked.others.items()}, 3):
        if isinstance(value, torch.Tensor) and value.data_ptr() not in own:
            for name, parameter in weights.get(value.shape, ()):
                if _alike(value, parameter):
                    message = f"--init-from would not update {root}.{path}, which is a copy of {name}"
                    raise UsageError(message, hint=_IN_THE_SCRIPT)


def _tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {key: one for key, one in module.state_dict(keep_vars=True).items() if isinstance(one, torch.Tensor)}


def _group_of(path: str, name: str, fits: Mapping[str, Match], *, alone: bool) -> str | None:
    """The group of the file that is this model's, None if it has none; `UsageError`: it has one that does not fit."""
    own = [one for one in fits if one.rpartition(".")[2] == name]
    try:
        group = None if own and not any(fits[one].whole for one in own) else choose(fits, name, alone=alone)
    except LookupError as error:
        raise UsageError(
            f"{path} has several groups of weights that fit {name}: {', '.join(map(str, error.args))}",
            hint=f"call the one that is meant {name!r}, or put it into a file of its own",
        ) from error
    if group is not None or not (alone or own):
        return group
    nearest = min((fits[one] for one in own or fits), key=lambda one: len(one.missing) + len(one.unexpected))
    said = [
        f"{what}: {some(names, _LISTED)}"
        for what, names in (("missing", nearest.missing), ("unexpected", nearest.unexpected))
        if names
    ]
    raise UsageError(
        f"the weights in {path} are not those of {name}; {'; '.join(said)}",
        hint="to take only some of them, load them in the script: model.load_state_dict(…, strict=False)",
    )


def _values(name: str, here: Tensors, there: Tensors) -> dict[int, torch.Tensor]:
    """The new value of each tensor, by its id."""
    apart = [
        f"{key} is {tuple(here[key].shape)} here and {tuple(value.shape)} there"
        for key, value in there.items()
        if here[key].shape != value.shape
    ]
    if apart:
        raise UsageError(f"the weights do not fit {name}: {some(apart, _LISTED)}")
    values: dict[int, torch.Tensor] = {}
    for key, value in there.items():
        known = values.setdefault(id(here[key]), value)
        if known is not value and not torch.equal(known, value):
            raise StateError(f"{name}.{key} is tied to another parameter here, but has other weights in the file")
    return values


def _copied_from(own: Tensors, models: Iterable[Tensors]) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Pairs of (tensor of a copy, tensor it was copied from), if this is a copy of one of these models; else none."""
    for model in models:
        found = match(model, {key: id(tensor) for key, tensor in own.items()})
        pairs = [(own[key], model[there]) for key, there in found.taken.items()]
        if found.whole and pairs and all(_alike(a, b) for a, b in pairs):
            return pairs
    return []


def _alike(a: torch.Tensor, b: torch.Tensor) -> bool:
    """True if one has the other's values, perhaps in another precision or on another device."""
    kinds = [(t.shape, t.layout, t.is_meta, t.is_floating_point(), t.is_complex()) for t in (a, b)]
    if kinds[0] != kinds[1] or a.is_meta or a.layout != torch.strided:
        return False
    for count in (16, a.numel()):  # most differ at once: then nothing large is cast or moved
        x, y = a.detach().reshape(-1)[:count], b.detach().reshape(-1)[:count]
        if not (torch.equal(x, y.to(x)) or torch.equal(x.to(y), y)):
            return False
    return True
