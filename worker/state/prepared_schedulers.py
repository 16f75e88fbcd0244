"""Converts the schedulers that Accelerate has prepared, after a resize that keeps the batch size.

Such a scheduler advances once per process in each optimizer step, so a script multiplies the
lengths in its schedule by ``num_processes``. A warmup of 1,000 steps then ends at position 4,000
with four processes, and at 2,000 with two. If a job shrinks from four to two after 500 steps, the
restored position of 2,000 would end the warmup, so this module moves the scheduler to 1,000.

If a scheduler cannot be converted, the ranks *end the attempt*: ``restorable_sizes.require``
reports that the job needs its previous size, and does not return. See docs/design/resizing.md.
"""

from __future__ import annotations

import math
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from . import restorable_sizes
from .accumulation import declared_batch
from .group import Group
from .items import _accelerate_compat
from .items.accelerate_items import is_accelerator
from .items.items import Items
from .items.restore import Restorer
from .snapshots.saved import SavedState

_DEPENDS_ON_SIZE = (
    "a scheduler that Accelerate has prepared advances once for each process, so its schedule "
    "would change; use a LambdaLR with a function whose numbers of steps are multiplied by "
    "num_processes, or do not prepare the scheduler"
)
_UNVERIFIED = (
    "moved a prepared scheduler to its position at the new world size; its rate is constant "
    "there, so State cannot verify that the script multiplies the steps of any later decay by "
    "num_processes"
)


def restrict_world_size(items: Items, saved: SavedState | None, group: Group) -> None:
    """Restrict a job with a declared global batch to its size if a scheduler is not convertible.

    A script declares its global batch with ``reknit.accumulation_steps``. Every resize then needs a
    conversion, so the restriction can be reported before a resize is attempted.

    ``saved`` is the state to restore, or None for a new training. If the restriction applies and
    that state has another world size, this ends the attempt.
    """
    if declared_batch() is None:
        return
    if not all(_is_convertible(scheduler) for scheduler in _schedulers(items)):
        world_size = group.size if saved is None else saved.world_size
        restorable_sizes.require(world_size, _DEPENDS_ON_SIZE, group, source="scheduler")


def resize(items: Items, saved: SavedState, group: Group, *, has_same_batch_size: bool) -> None:
    """Convert the restored schedulers, or end the attempt if that would change a learning rate.

    Call this once on each rank, after ``saved`` has been restored at a different world size.
    ``has_same_batch_size`` is true if an iteration has as many samples across all ranks as before
    the resize.
    """
    schedulers = _schedulers(items)
    if not schedulers:
        return
    keeps_global_batch = has_same_batch_size or _adapts_accumulation(items, saved)
    if not keeps_global_batch:
        # The batch follows the world size, so the schedulers still advance in proportion to the
        # samples.
        return

    for scheduler in schedulers:
        is_converted = convert(scheduler, saved.world_size, group.size)
        if not is_converted:
            # This ends the attempt, so the schedulers that were already moved are never used.
            restorable_sizes.require(saved.world_size, _DEPENDS_ON_SIZE, group, source="scheduler")
    if any(_has_constant_rates(scheduler) for scheduler in schedulers):
        group.report_once(_UNVERIFIED)


def convert(scheduler: Any, old_size: int, new_size: int) -> bool:
    """Move a scheduler to the position that a run at the new size would have.

    After 100 optimizer steps, ``last_epoch`` is 400 with four processes, and 200 with two.

    Returns:
        False, without moving the scheduler, if its learning rates could differ at that position.
    """
    if not _is_convertible(scheduler):
        return False
    position = scheduler.last_epoch * new_size // old_size
    if not _has_same_rates(scheduler, position):
        return False
    scheduler.last_epoch = position
    return True


def _is_convertible(scheduler: Any) -> bool:
    """Return whether the saved state certainly includes no lengths for the old world size.

    ``LambdaLR`` saves the attributes of callable objects, but nothing for functions.
    """
    return isinstance(scheduler, LambdaLR) and not any(scheduler.state_dict()["lr_lambdas"])


def _has_same_rates(scheduler: Any, position: int) -> bool:
    """Return whether the script's schedule gives the restored learning rates at ``position``."""
    rates = [
        base * factor(position)
        for base, factor in zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    ]
    return all(map(math.isclose, rates, scheduler.get_last_lr()))


def _has_constant_rates(scheduler: Any) -> bool:
    """Return whether the schedule is flat here, so that equal rates do not verify a conversion."""
    return scheduler.last_epoch != 0 and _has_same_rates(scheduler, scheduler.last_epoch - 1)


def _adapts_accumulation(items: Items, saved: SavedState) -> bool:
    """Return whether the script derives its accumulation from the world size."""
    if declared_batch() is not None:
        return True

    restorer = Restorer(items, saved)
    for name, item in items.values.items():
        if is_accelerator(item) and name in saved.description.items:
            saved_steps = restorer.decode_item(name)["accumulation_steps"]
            if saved_steps != item.gradient_accumulation_steps:
                return True
    return False


def _schedulers(items: Items) -> list[Any]:
    """Return the schedulers that advance once per process in each optimizer step."""
    schedulers = []
    for accelerator in filter(is_accelerator, items.values.values()):
        schedulers += [
            prepared.scheduler
            for prepared in _accelerate_compat.prepared_schedulers(accelerator)
            if prepared.step_with_optimizer and not prepared.split_batches
        ]
    return schedulers
