"""Restores a model that is wrapped in DDP only if there are several ranks.

Accelerate does that on CPUs, so a resize can add or remove the wrapper.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .encoded_item import EncodedItem
from .tensor_reader import tensor_indices


def with_saved_names(item: Any, encoded: Sequence[Any]) -> Any:
    """Return a view of a module whose keys have DDP's prefix ``module.`` only if the saved keys do.

    The view shares its tensors with ``item``, so loading the view loads the item.

    Args:
        item: A live item of the ``State``. It is returned unchanged if it is not a module.
        encoded: The item's entry in the saved ``Description.items``.
    """
    saved = EncodedItem.parse(encoded)
    if saved.kind != "module" or not isinstance(item, nn.Module):
        return item

    # A path is a key of the state dict with a leading dot, such as `.module.linear.weight`.
    paths = tensor_indices(saved.state)
    was_wrapped = bool(paths) and all(path.startswith(".module.") for path in paths)
    if isinstance(item, DistributedDataParallel):
        return item if was_wrapped else item.module
    # A model with its own `module` attribute, such as DataParallel, already has the prefix.
    if was_wrapped and not hasattr(item, "module"):
        # This adds the prefix without DDP, whose constructor would need a process group.
        return nn.ModuleDict({"module": item})
    return item
