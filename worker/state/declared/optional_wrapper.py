"""Resizes a model that is wrapped in DDP only if there are several ranks, as Accelerate does it on CPUs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit.checkpoint.formats.non_tensor_codec import leaves, tensor_index


def with_saved_names(item: Any, coded: Sequence[Any]) -> Any:
    """Return a view of a module with or without DDP's prefix, to match its saved state.

    Other items are unchanged.
    """
    if coded[0] != "module" or not isinstance(item, nn.Module):
        return item
    paths = [path for path, leaf in leaves(coded[1], "") if tensor_index(leaf) is not None]
    was_wrapped = bool(paths) and all(path.startswith(".module.") for path in paths)
    if isinstance(item, DistributedDataParallel):
        return item if was_wrapped else item.module
    if was_wrapped and not hasattr(item, "module"):
        return nn.ModuleDict({"module": item})
    return item
