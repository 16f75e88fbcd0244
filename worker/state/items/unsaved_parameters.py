"""Finds parameters that a declared optimizer updates, but that no item of the ``State`` saves."""

from __future__ import annotations

import torch

from reknit._utils.formatting import format_count, format_names
from reknit.checkpoint.formats.non_tensor_codec import has_plain_data
from reknit.worker.state.tensors.checksums import checksums
from reknit.worker.state.tensors.dtensors import local

from . import optimizers
from .capture import CapturedState
from .items import Items


def describe_unsaved(items: Items, captured: CapturedState) -> str | None:
    """Return a warning that names the trained parameters that a snapshot lacks, if any.

    Only a snapshot shows this, because the ``state_dict()`` of any object may include a parameter
    or a copy of it. A parameter that happens to equal a saved tensor is taken for saved, so the
    check can miss one. It may copy tensors to the host, and is too slow for every step.

    Args:
        items: The items of the ``State``.
        captured: A capture of all items, since which no parameter has changed.
    """
    unsaved = _without_saved_copy(_uncaptured_parameters(items, captured), captured)
    if not unsaved:
        return None
    return (
        f"warning: an optimizer updates {format_count(len(unsaved), 'parameter')} that State does "
        f"not save, and that a restart would reset: {format_names(unsaved, 3)}; pass each such "
        "parameter or its module to State"
    )


def _uncaptured_parameters(items: Items, captured: CapturedState) -> dict[str, torch.Tensor]:
    """Return this rank's trained shards that share no memory with the capture, by display name."""
    storages = {tensor.untyped_storage() for tensor in captured.tensors}
    shards = {}
    for path, parameter in optimizers.undeclared_parameters(items.values).items():
        shard = local(parameter)
        is_trained = parameter.requires_grad and has_plain_data(shard) and shard.numel() > 0
        if is_trained and shard.untyped_storage() not in storages:
            shards[f"{path} of shape {list(parameter.shape)}"] = shard.detach()
    return shards


def _without_saved_copy(shards: dict[str, torch.Tensor], captured: CapturedState) -> list[str]:
    """Return the names of the shards whose values no captured tensor has."""
    # Filtering by shape avoids hashing anything in the usual case, in which `shards` is empty.
    shapes = {shard.shape for shard in shards.values()}
    copies = {_host_checksum(tensor) for tensor in captured.tensors if tensor.shape in shapes}
    return [name for name, shard in shards.items() if _host_checksum(shard) not in copies]


def _host_checksum(tensor: torch.Tensor) -> int:
    # A copy may be on another device, and checksums depend on the device.
    return checksums([tensor.cpu()])[0]
