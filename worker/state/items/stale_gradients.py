"""Reports gradients that enlarge each snapshot although the optimizer has already applied them."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from reknit.checkpoint.formats.non_tensor_codec import has_plain_data
from reknit.worker.state.tensors.dtensors import local

from .capture import CapturedState, identity

# The share of a snapshot from which gradients are reported. With AdamW, they make up a quarter.
_MIN_SHARE = 0.1
# Smaller gradients are never reported, because copying them takes no measurable time.
_MIN_BYTES = 2**20


def describe_stale(applied: Iterable[torch.Tensor], captured: CapturedState) -> str | None:
    """Return advice if the ``applied`` gradients are a large part of a snapshot.

    The snapshot cannot omit them, because the script may still read them.

    Args:
        applied: The distinct gradients that are unchanged since their optimizer step. Only those
            that the snapshot contains count, and of a DTensor only this rank's shard.
        captured: This rank's snapshot, which still refers to the live tensors.
    """
    shards = filter(has_plain_data, map(local, applied))
    stale = sum(shard.nbytes for shard in shards if identity(shard) in captured.indices)
    total = sum(stored.size for stored in captured.description.tensors)
    if stale < max(_MIN_BYTES, _MIN_SHARE * total):
        return None
    return (
        f"gradients that the optimizer has already applied make up {100 * stale / total:.0f} % of "
        "each snapshot and checkpoint; unless the script uses them later, call "
        "optimizer.zero_grad() directly after optimizer.step() (in Lightning, at the end of the "
        "optimizer_step hook)"
    )
