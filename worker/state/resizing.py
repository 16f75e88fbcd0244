"""Restricts a job to the world sizes at which it can continue, and adapts it to a new size.

All ranks report each restriction to their agents, and the job then avoids other sizes. If the ranks
already run at another size, the report *ends the attempt*: it never returns, and the job restarts
at a usable size, waits for one, or fails. See docs/design/resizing.md.
"""

from __future__ import annotations

import math
from typing import Any

from torch.optim.lr_scheduler import LambdaLR

from reknit._utils.formatting import format_count
from reknit.events import UsableSizes
from reknit.worker.process import usable_sizes

from . import batch_plan
from .accumulation import declared_batch
from .batch_plan import BatchPlan, Constraints
from .group import Group
from .items._compat import prepared_schedulers
from .items.frameworks import is_accelerator
from .items.items import Items
from .items.optimizers import is_zero_redundancy
from .items.restore import Restorer
from .schedule import Measurements, ResizeWindow
from .snapshots.parts import Part
from .snapshots.saved import SavedState
from .stopping import AgentLink

_NOT_RESHARDABLE = (
    "parameters or optimizer states differ between ranks and are not shards of one DTensor; to "
    "resize the job, keep them equal on all ranks, or shard them with DTensor (for example, "
    "fully_shard)"
)
_INSIDE_ACCUMULATION = (
    "the latest state was saved inside a gradient accumulation, whose gradients are valid only "
    "at that world size; the job can be resized after the next optimizer step has been saved"
)
_INSIDE_EPOCH = (
    "the position in its data cannot be transferred to another world size until the epoch ends "
    "(pass resizable=True to state.loop() or attach() if the loader's state_dict() is valid at any "
    'size, or resizable="approximate" to accept repeated or missed samples)'
)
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


def require_size(world_size: int, reason: str, group: Group, *, source: str = "resume") -> None:
    """Restrict the job to one size. This replaces the earlier restriction of the same source."""
    usable_sizes.report(source, UsableSizes((world_size,), reason), world_size=group.size)


def restrict_for_snapshot(part: Part, items: Items, group: Group) -> None:
    """Report the restrictions of a snapshot that is about to be written. Collective."""
    # The digests differ unless all ranks hold replicas or shards of one model.
    is_reshardable = group.are_equal_on_all([part.replicated_digest, part.first_shard_digest])
    _restrict_for_state(part, items, group, is_reshardable=is_reshardable)
    if part.is_result or not part.inside_accumulation:
        usable_sizes.report("accumulation", None, world_size=group.size)


def restrict_for_resume(saved: SavedState, items: Items, group: Group) -> None:
    """Report the restrictions of a state to restore."""
    _restrict_for_state(saved.header, items, group, is_reshardable=saved.is_reshardable)


def _restrict_for_state(part: Part, items: Items, group: Group, *, is_reshardable: bool) -> None:
    reason = None
    if items.engines():
        reason = "the state of a DeepSpeed engine cannot be resharded"
    elif any(map(is_zero_redundancy, items.values.values())):
        reason = "the state of a ZeroRedundancyOptimizer cannot be resharded"
    elif not is_reshardable:
        reason = _NOT_RESHARDABLE
    if reason is not None:
        # This is never lifted. Even in a later training, a restart first loads this one's state.
        require_size(part.world_size, reason, group, source="partitions")
    # Scripts usually discard the gradients of a final state, and no later snapshot replaces it.
    if part.inside_accumulation and not part.is_result:
        require_size(part.world_size, _INSIDE_ACCUMULATION, group, source="accumulation")


class EpochRestriction:
    """Defers a resize to the end of the epoch, if the position in the data cannot be transferred.

    Attributes:
        is_active: Whether the job must keep its world size.
        is_resizing: Whether the ranks are stopping for a resize that was deferred.
    """

    def __init__(self, group: Group, agent: AgentLink) -> None:
        self._group = group
        self._agent = agent
        self.is_active = False
        self.is_resizing = False

    def require(self, world_size: int) -> None:
        """Restrict the job to one world size until the epoch ends."""
        self._report(UsableSizes((world_size,), _INSIDE_EPOCH, temporary=True))

    def advance(self, measured: Measurements) -> bool:
        """Update the restriction, and return whether the ranks must stop for a resize now."""
        size = self._group.size
        if self.is_active and measured.allows_deferred_resize:
            self._report(None)
            self.is_resizing = True
            if self._group.rank == 0:  # The other ranks wait in their next collective.
                self._agent.allow_resize()
        elif measured.resize_window != ResizeWindow.ALWAYS:
            self.require(size)
            if measured.resize_deferred:
                self._group.report_once(f"the job keeps world size {size}, because {_INSIDE_EPOCH}")
        elif self.is_active:
            self._report(None)
        return self.is_resizing

    def _report(self, sizes: UsableSizes | None) -> None:
        usable_sizes.report("data position", sizes, world_size=self._group.size)
        self.is_active = sizes is not None
        self.is_resizing = False


class BatchPlanner:
    """Keeps the global batch of each Trainer, by adapting its accumulation to the world size.

    For each Trainer, all ranks call :meth:`prepare`, :meth:`choose` and :meth:`apply` in order.

    Attributes:
        plans: The plan of each Trainer, by the number of its training. Snapshots include them.
        saved: The saved plan of the current training.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._training = 1
        # The size for which the script is written. It is known once reknit has adapted a Trainer.
        self._script_world_size: int | None = None
        self.plans: dict[int, BatchPlan] = {}
        self.saved: BatchPlan | None = None

    def prepare(self, training: int, header: Part | None) -> None:
        """Continue with a training, given the header of its saved state."""
        self._training = training
        self.saved = None if header is None else header.batch_plans.get(training)

    def choose(self, script_plan: BatchPlan, declared_world_size: int | None = None) -> BatchPlan:
        """Return the plan whose global batch the training keeps, without side effects.

        ``declared_world_size`` is the size for which the script's settings are meant, if known.
        """
        if self.saved is not None:
            is_resized = self.saved.world_size != script_plan.world_size
            return self.saved if is_resized else script_plan
        if declared_batch() is not None:  # The script adapts its settings itself.
            return script_plan
        size = declared_world_size or self._script_world_size or script_plan.world_size
        return script_plan.at(size)

    def apply(self, plan: BatchPlan, script_plan: BatchPlan, constraints: Constraints) -> int:
        """Restrict the job to a plan's sizes, and return the accumulation for the Trainer.

        Raises:
            UsageError: If the script's settings were edited, and contradict the plan.
        """
        usable = batch_plan.usable_sizes(plan, script_plan, constraints, declared_batch())
        usable_sizes.report(f"trainer-{self._training}", usable, world_size=script_plan.world_size)
        steps = batch_plan.accumulation_steps(plan, script_plan)
        self.plans[self._training] = plan

        is_new = self.saved is None or self.saved.global_batch_size != plan.global_batch_size
        if steps != script_plan.accumulation_steps:
            self._script_world_size = plan.world_size
            self._group.report_once(
                "changed the Trainer's gradient accumulation from "
                f"{script_plan.accumulation_steps} to {steps}, to keep the global batch that it "
                f"has with {format_count(plan.world_size, 'rank')}"
            )
        elif is_new and len(usable.sizes) > 1:
            self._group.report_once(
                f"the Trainer's global batch has {format_count(plan.global_batch_size, 'sample')}"
            )
        return steps


# A scheduler that Accelerate has prepared advances once for each process in an update, so a script
# multiplies the lengths in its schedule by `num_processes`. If a job shrinks from four processes to
# two after 500 updates, its scheduler must therefore move from position 2,000 to 1,000.


def restrict_for_schedulers(items: Items, saved: SavedState | None, group: Group) -> None:
    """Keep the size of a job with a declared global batch if a scheduler cannot be converted."""
    if declared_batch() is not None and not all(map(_is_convertible, _schedulers(items))):
        world_size = group.size if saved is None else saved.world_size
        require_size(world_size, _DEPENDS_ON_SIZE, group, source="scheduler")


def resize_schedulers(
    items: Items, saved: SavedState, group: Group, *, has_same_batch_size: bool
) -> None:
    """Convert the restored schedulers, or end the attempt if that would change a learning rate.

    ``has_same_batch_size`` is whether a step has as many samples across all ranks as before.
    """
    schedulers = _schedulers(items)
    # If the batch follows the world size, the schedulers still advance with the samples.
    if not schedulers or not (has_same_batch_size or _adapts_accumulation(items, saved)):
        return
    if not all(convert(scheduler, saved.world_size, group.size) for scheduler in schedulers):
        require_size(saved.world_size, _DEPENDS_ON_SIZE, group, source="scheduler")
    for scheduler in schedulers:
        if scheduler.last_epoch != 0 and _has_same_rates(scheduler, scheduler.last_epoch - 1):
            group.report_once(_UNVERIFIED)


def convert(scheduler: Any, old_size: int, new_size: int) -> bool:
    """Move a scheduler to its position at the new size, unless its rates could differ there."""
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
    return [
        prepared.scheduler
        for accelerator in filter(is_accelerator, items.values.values())
        for prepared in prepared_schedulers(accelerator)
        if prepared.step_with_optimizer and not prepared.split_batches
    ]
