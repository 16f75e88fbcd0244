"""Keeps the schedule of a scheduler that Accelerate has prepared, if a resize keeps the global batch.

Such a scheduler advances once per process in each optimizer step. See docs/design/resizing.md.
"""

from __future__ import annotations

import math
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from . import restorable_sizes
from .accumulation import declared_batch
from .adapters import _accelerate_compat
from .adapters.accelerate_items import is_accelerator
from .declared.items import Items
from .declared.restore import Restorer
from .group import Group
from .saved import SavedState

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


def report_sizes(items: Items, saved: SavedState | None, group: Group) -> None:
    """Restrict the job to its size if the script has declared its global batch, and a scheduler cannot be converted."""
    if declared_batch() is not None and not all(map(_is_convertible, _schedulers(items))):
        world_size = group.size if saved is None else saved.world_size
        restorable_sizes.require(world_size, _DEPENDS_ON_SIZE, group, source="scheduler")


def resize(items: Items, saved: SavedState, group: Group, *, has_same_iterations: bool) -> None:
    """Convert the restored schedulers, or end the attempt if that would change a learning rate.

    ``has_same_iterations`` is true if an iteration has as many samples across all ranks as before
    the resize.
    """
    if not _schedulers(items):
        return
    keeps_batch = (
        has_same_iterations or declared_batch() is not None or _has_other_accumulation(items, saved)
    )
    if not keeps_batch:
        # The batch follows the world size, so the schedulers still advance in proportion to the
        # samples.
        return
    if not all(convert(one, saved.world_size, group.size) for one in _schedulers(items)):
        restorable_sizes.require(saved.world_size, _DEPENDS_ON_SIZE, group, source="scheduler")
    if any(
        one.last_epoch and _has_same_rates(one, one.last_epoch - 1) for one in _schedulers(items)
    ):
        group.report_once(_UNVERIFIED)


def convert(scheduler: Any, old_size: int, new_size: int) -> bool:
    """Move a scheduler to the position that a run at the new size would have, if it has the same rates there."""
    if not _is_convertible(scheduler):
        return False
    position = scheduler.last_epoch * new_size // old_size
    if not _has_same_rates(scheduler, position):
        return False
    scheduler.last_epoch = position
    return True


def _is_convertible(scheduler: Any) -> bool:
    """Return false if the saved state may include lengths for the old size, such as a callable object's attributes."""
    return isinstance(scheduler, LambdaLR) and not any(scheduler.state_dict()["lr_lambdas"])


def _has_same_rates(scheduler: Any, position: int) -> bool:
    rates = [
        base * factor(position)
        for base, factor in zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
    ]
    return all(map(math.isclose, rates, scheduler.get_last_lr()))


def _has_other_accumulation(items: Items, saved: SavedState) -> bool:
    restorer = Restorer(items, saved)
    coded = saved.description.items
    return any(
        restorer.decode(coded[name][1])["accumulation_steps"] != item.gradient_accumulation_steps
        for name, item in items.values.items()
        if is_accelerator(item) and name in coded
    )


def _schedulers(items: Items) -> list[Any]:
    return [
        prepared.scheduler
        for accelerator in filter(is_accelerator, items.values.values())
        for prepared in _accelerate_compat.prepared_schedulers(accelerator)
        if prepared.step_with_optimizer and not prepared.split_batches
    ]
