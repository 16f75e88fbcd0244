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
    or a copy of it.
    """
    storages = {tensor.untyped_storage() for tensor in captured.tensors}
    candidates = {}
    for path, parameter in optimizers.undeclared_parameters(items.values).items():
        shard = local(parameter)
        is_trained = parameter.requires_grad and has_plain_data(shard) and shard.numel() > 0
        if is_trained and shard.untyped_storage() not in storages:
            candidates[f"{path} of shape {list(parameter.shape)}"] = shard.detach()

    shapes = {shard.shape for shard in candidates.values()}
    copies = {_host_checksum(tensor) for tensor in captured.tensors if tensor.shape in shapes}
    unsaved = [name for name, shard in candidates.items() if _host_checksum(shard) not in copies]
    if not unsaved:
        return None
    return (
        f"warning: an optimizer updates {format_count(len(unsaved), 'parameter')} that State does "
        f"not save, and that a restart would reset: {format_names(unsaved, 3)}; pass each such "
        "parameter or its module to State"
    )


def _host_checksum(tensor: torch.Tensor) -> int:
    # A copy may be on another device, and checksums depend on the device.
    return checksums([tensor.cpu()])[0]
