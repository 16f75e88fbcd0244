"""Removes the prefixes that `torch.compile` and parallel wrappers add to parameter names."""

from __future__ import annotations

from collections.abc import Collection

from reknit._compat.torch_internals import WRAPPER_PREFIXES

# Added by DistributedDataParallel, DataParallel and AveragedModel.
_MODULE_PREFIX = "module."
# The buffer that identifies a `torch.optim.swa_utils.AveragedModel`.
AVERAGED_MODEL_BUFFER = "n_averaged"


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
