"""Hashes the parts of a script's other objects that must be equal on all workers.

An object may hold values of its own process, such as a timer or a count of micro-batches. Only
three kinds of values certainly belong to the run: the counters of a scheduler, the state of a
``GradScaler``, and a copy of a module's weights, such as a moving average.
"""

from __future__ import annotations

import torch
from torch.optim.lr_scheduler import LRScheduler

from reknit.worker.device.checksums import checksums
from reknit.worker.device.generators import preserve_rng
from reknit.worker.ring.tracked import ACCUMULATION_KEY, Contents, Tracked
from reknit.worker.state.snapshots.contents import digest

# The metric of `ReduceLROnPlateau` is omitted, because each worker may round it differently.
_COUNTERS = "last_epoch", "num_bad_epochs"


def hash_shared_objects(tracked: Tracked) -> dict[str, int]:
    """Return a hash for each item that has such values, by name."""
    hashes = {}
    excluded = {ACCUMULATION_KEY, *tracked.optimizers()}
    for name, item in tracked.other_items().items():
        if name in excluded:
            continue
        with preserve_rng():  # A `state_dict()` may draw numbers.
            contents = Contents({name: item})
        shared = {
            path: value
            for path, value in contents.values.items()
            if isinstance(item, torch.amp.GradScaler)
            or (isinstance(item, LRScheduler) and path.endswith(_COUNTERS))
        }
        if copies := _weight_copies(tracked, contents.tensors):
            # The paths are omitted, because their keys may be the IDs of the parameters.
            shared[name] = sorted(checksums(copies))
        if shared and not contents.problems:
            hashes[name] = digest(repr(sorted(shared.items())))
    return hashes


def _weight_copies(tracked: Tracked, tensors: dict[str, torch.Tensor]) -> list[torch.Tensor]:
    """Return the tensors that have the shapes of all trained matrices of a declared module.

    Vectors are omitted, because a worker's statistics per class have the shape of a bias.
    """
    matrices = [each for each in tensors.values() if each.dim() > 1 and each.is_floating_point()]
    if not matrices:
        return []
    held = {matrix.shape for matrix in matrices}
    copied: set[torch.Size] = set()
    for module in tracked.modules.values():
        shapes = {p.shape for p in module.parameters() if p.requires_grad and p.dim() > 1}
        if shapes <= held:
            copied |= shapes
    # The live weights are compared anyway, and a live buffer may be a worker's own cache.
    live = {tensor.data_ptr() for _, tensor in (*tracked.parameters(), *tracked.buffers())}
    return [each for each in matrices if each.shape in copied and each.data_ptr() not in live]
