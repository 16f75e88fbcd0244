"""Restores a model that is wrapped in DDP only if there are several ranks.

Accelerate does that on CPUs, so a resize can add or remove the wrapper.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .tensor_reader import tensor_indices


def with_saved_names(item: Any, encoded: Sequence[Any]) -> Any:
    """Return a view of a module with or without DDP's prefix, to match its saved state.

    Other items are unchanged.
    """
    kind, state = encoded[:2]
    if kind != "module" or not isinstance(item, nn.Module):
        return item

    paths = tensor_indices(state)
    was_wrapped = bool(paths) and all(path.startswith(".module.") for path in paths)
    if isinstance(item, DistributedDataParallel):
        return item if was_wrapped else item.module
    if was_wrapped and not hasattr(item, "module"):
        return nn.ModuleDict({"module": item})
    return item
