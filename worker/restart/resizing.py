"""Restricts a job to the world sizes at which it can continue, and keeps its global batch.

All ranks report each restriction to their agents, and the job then avoids other sizes. If the ranks
already run at another size, the report *ends the attempt*: it never returns, and the job restarts
at a usable size, waits for one, or fails. See docs/design/restart-mode.md.
"""

from __future__ import annotations

import collections
import math
from typing import Any, NamedTuple, TypedDict

from torch.optim.lr_scheduler import LambdaLR

from reknit._utils.formatting import format_count
from reknit.events import UsableSizes
from reknit.worker.process import agent_channel
from reknit.worker.process.script_misuse import advise
from reknit.worker.state import batch_plan
from reknit.worker.state.batch_plan import BatchPlan, Constraints
from reknit.worker.state.group import Group
from reknit.worker.state.items._compat import prepared_schedulers
from reknit.worker.state.items.frameworks import is_accelerator
from reknit.worker.state.items.items import Items, OptimizerSteps
from reknit.worker.state.items.optimizers import is_zero_redundancy
from reknit.worker.state.items.restore import Restorer
from reknit.worker.state.snapshots.parts import Part
from reknit.worker.state.snapshots.saved import SavedState

from .accumulation import declared_batch
from .checks.resume_check import ResumeCheck
from .schedule import Measurements, ResizeWindow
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

# The share of updates that must be equal for their size to count as usual. It is below 1 because a
# gradient scaler occasionally skips an optimizer step, which joins two accumulations.
_USUAL_SHARE = 0.9
# A comparison is abandoned once this many updates have shown no usual size, and saving is
# then allowed again. The limit fits a short update, two irregular ones and two equal ones.
_MAX_COMPARED_UPDATES = 5

_RESTARTED_INDEX = (
    "the index of enumerate(state.loop(loader)) starts at zero after a restart, so use "
    "state.loop(enumerate(loader)) to compare an index with len(loader)"
)
_SPANS_EPOCHS = (
    "warning: an epoch ended inside a gradient accumulation, so the samples of the next "
    "optimizer step can depend on the world size; step the optimizer after the last batch of "
    f"each epoch; {_RESTARTED_INDEX}"
)
_MISSED_LAST_UPDATE = (
    "The script steps its optimizer in the last batch of other epochs, but did not in a "
    f"resumed epoch, so the weights differ from those of an uninterrupted run; {_RESTARTED_INDEX}."
)
_COUNTER_HINT = (
    "if the script counts micro-batches, reset the counter after each optimizer step, or convert "
    "it in on_resize (see docs/how-to/resize.md)"
)


# The global batch of `state.loop()` is measured, so that a changed update after a resume is found.


def require_size(world_size: int, reason: str, group: Group, *, source: str = "resume") -> None:
    """Restrict the job to one size. This replaces the earlier restriction of the same source."""
    agent_channel.restrict_sizes(source, UsableSizes((world_size,), reason), world_size=group.size)


def restrict_for_snapshot(part: Part, items: Items, group: Group) -> None:
    """Report the restrictions of a snapshot that is about to be written. Collective."""
    # The digests differ unless all ranks hold replicas or shards of one model.
    is_reshardable = group.are_equal_on_all([part.replicated_digest, part.first_shard_digest])
    restrict_for_state(part, items, group, is_reshardable=is_reshardable)
    if part.is_result or not part.inside_accumulation:
        agent_channel.restrict_sizes("accumulation", None, world_size=group.size)


def restrict_for_state(part: Part, items: Items, group: Group, *, is_reshardable: bool) -> None:
    """Report the restrictions of a state that is being saved or restored."""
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
        self._report(UsableSizes((world_size,), _inside_epoch(), temporary=True))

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
                self._group.report_once(
                    f"the job keeps world size {size}, because {_inside_epoch()}"
                )
        elif self.is_active:
            self._report(None)
        return self.is_resizing

    def _report(self, sizes: UsableSizes | None) -> None:
        agent_channel.restrict_sizes("data position", sizes, world_size=self._group.size)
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
        agent_channel.restrict_sizes(
            f"trainer-{self._training}", usable, world_size=script_plan.world_size
        )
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


class Update(NamedTuple):
    """The size of an optimizer step."""

    iterations: int
    samples_per_iteration: int | None  # Across all ranks. None if the loader does not show it.
    world_size: int

    @property
    def samples(self) -> int | None:
        """The global batch size, if the loader shows it."""
        if self.samples_per_iteration is None:
            return None
        return self.iterations * self.samples_per_iteration

    def iterations_like(self, other: Update) -> float:
        """Return how many iterations of ``other`` contain as many samples as this update.

        If a sample count is unknown, the batch size per rank is assumed to be equal in both.
        """
        if self.samples is not None and other.samples_per_iteration is not None:
            return self.samples / other.samples_per_iteration
        return self.iterations * self.world_size / other.world_size


class ChangedBatch(NamedTuple):
    """The script trains with another global batch size than before the resize."""

    before: int
    after: int


class ShortUpdate(NamedTuple):
    """The first update after the resize has applied an incomplete accumulation."""

    iterations: int
    expected: int
    can_discard: bool = True  # Whether saving has been suspended since that update.


class BatchMeter:
    """Counts the steps between updates, and compares the first updates after a resize.

    An update is *irregular* if its length proves nothing, as at the start or end of an epoch. The
    *usual* update has the size of nearly all regular ones at one world size.

    For example, a script steps if ``(i + 1) % accumulation == 0``, and a resize raises
    ``accumulation`` from 2 to 6. If it resumes at ``i == 4``, its first update has only 2
    iterations. That is either a *short* update or the new usual size, so saving is suspended. Two
    updates of 6 iterations then prove that it was short, and it can be discarded because no saved
    state contains it.
    """

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._counts: collections.Counter[Update] = collections.Counter()  # Of regular updates.
        self._latest: Update | None = None  # The latest regular update, or else the saved one.
        self._iterations = 0  # Of the current accumulation.
        self._is_irregular = False
        # While updates are compared: the usual one before the resize, whether the script has
        # declared its size, and the updates since then, with None for an irregular one.
        self._before: Update | None = None
        self._is_declared = False
        self._compared: list[Update | None] = []
        # If the first of them may be short, saving is suspended until an accumulation is this long.
        self._suspended_until: int | None = None

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the weights may contain a :class:`ShortUpdate`, and must not be saved yet."""
        return self._before is not None and self._suspended_until is not None

    @property
    def usual_update(self) -> Update | None:
        """The latest regular or saved update, if nearly all counted updates have its size."""
        if self._latest is None or self._counts[self._latest] < _USUAL_SHARE * self._counts.total():
            return None
        return self._latest

    @property
    def would_step_early(self) -> bool:
        """Whether an update in this iteration would end an unusually short accumulation."""
        usual = self.usual_update
        if self._is_irregular or usual is None or usual.world_size != self._world_size:
            return False
        return self._iterations + 1 < usual.iterations

    @property
    def expected_iterations(self) -> int:
        """The length of the latest regular update, scaled up if the world size has shrunk since."""
        if self._latest is None:
            return 1
        iterations, _, world_size = self._latest
        return max(iterations, iterations * world_size // self._world_size)

    def resume(self, saved: Update, *, is_resized: bool, declared_size: int | None) -> None:
        """Continue with the saved usual update, given the script's declared global batch size."""
        self._latest = saved
        if is_resized:
            self._before = saved
            self._is_declared = declared_size is not None and declared_size == saved.samples

    def on_loop_start(self, *, is_accumulating: bool) -> None:
        """Start a loop. The update at the boundary between two loops is irregular."""
        if self._before is not None and self._iterations:
            self._compared.append(None)
        elif self._compared:
            self._compared[-1] = None
            if len(self._compared) == 1:
                self._suspended_until = None
        self._iterations = 0
        self._is_irregular = is_accumulating

    def on_iteration_end(
        self, samples: int | None, *, has_stepped: bool, is_irregular: bool
    ) -> list[ChangedBatch | ShortUpdate]:
        """Count an iteration, and return what a resize has changed as soon as that is known."""
        self._iterations += 1
        self._is_irregular |= is_irregular
        if not has_stepped:
            if self._iterations == self._suspended_until:
                self._suspended_until = None  # The resize cannot explain so long an accumulation.
            return []

        update = None
        if not self._is_irregular:
            update = self._latest = Update(self._iterations, samples, self._world_size)
            self._counts[update] += 1
        self._iterations = 0
        self._is_irregular = False
        return [] if self._before is None else self._compare(self._before, update)

    def _compare(self, before: Update, update: Update | None) -> list[ChangedBatch | ShortUpdate]:
        if update is not None and not self._compared:
            limit = _max_iterations(before, update)
            if update.iterations < limit and update.iterations != before.iterations_like(update):
                self._suspended_until = limit
        self._compared.append(update)

        usual = self._usual_after_resize(before)
        if usual is not None or len(self._compared) >= _MAX_COMPARED_UPDATES:
            self._before = None
        if usual is None:
            return []

        findings: list[ChangedBatch | ShortUpdate] = []
        if before.samples and usual.samples and before.samples != usual.samples:
            findings.append(ChangedBatch(before.samples, usual.samples))
        first = self._compared[0]
        if first is not None and first.iterations < usual.iterations:
            can_discard = usual.iterations <= (self._suspended_until or 0)
            findings.append(ShortUpdate(first.iterations, usual.iterations, can_discard))
        return findings

    def _usual_after_resize(self, before: Update) -> Update | None:
        """Derive the usual update from the declaration, or else from two equal ones in a row."""
        first = self._compared[0]
        if first is not None and self._is_declared:
            equivalent = before.iterations_like(first)
            if first.iterations == equivalent:
                return first
            # Only a second update rules out that the first has ended an epoch of unknown length.
            if first.iterations < equivalent and len(self._compared) > 1:
                return first._replace(iterations=int(equivalent))
        latest = self._compared[-1]
        return latest if self._compared[-2:] == [latest, latest] else None


def _max_iterations(before: Update, first: Update) -> int:
    """Return the longest accumulation that the script may use at the world size of ``first``.

    For example, a script accumulated 2 iterations on 6 ranks, and now runs on 2 ranks. It may keep
    2, or scale to the equivalent 6. It may also compute ``17 // world_size``, which was rounded
    down to 2 and is now 8. Such a value stays below 9, the equivalent of 3.
    """
    scaled = math.ceil(before.iterations_like(first))
    one_more = before._replace(iterations=before.iterations + 1)
    floor_divided = math.ceil(one_more.iterations_like(first)) - 1
    return max(before.iterations, scaled, floor_divided)


class SavedBatches(TypedDict, total=False):
    """The part of a snapshot that belongs to :class:`BatchWatcher`."""

    update: list[Any] | None  # The fields of the usual `Update`, if it is known.
    steps_at_epoch_end: bool


class BatchWatcher:
    """Acts on the updates of one training. All ranks reach the same findings independently."""

    def __init__(
        self,
        items: Items,
        optimizer_steps: OptimizerSteps,
        group: Group,
        resume_check: ResumeCheck,
    ) -> None:
        self._items = items
        self._optimizer_steps = optimizer_steps
        self._group = group
        self._resume_check = resume_check
        self.meter = BatchMeter(group.size)
        self._saved_world_size = group.size
        self._resumed_step = 0
        self._counted_step: int | None = None
        self._is_resumed_epoch = False
        self._steps_at_epoch_end = False  # Whether any epoch has ended with a shortened update.
        self._has_missed_update = False  # Whether a resumed epoch has left unapplied gradients.

    def state_dict(self) -> SavedBatches:
        """Return the measurements with which a later attempt compares its own."""
        update = self.meter.usual_update
        fields = None if update is None else list(update)
        return {"update": fields, "steps_at_epoch_end": self._steps_at_epoch_end}

    def resume(self, saved: SavedState, measured: SavedBatches) -> None:
        """Continue from a saved state and its :meth:`state_dict`."""
        self._saved_world_size = saved.world_size
        self._resumed_step = saved.step
        self._steps_at_epoch_end = measured.get("steps_at_epoch_end", False)
        if update := measured.get("update"):
            batch = declared_batch()
            size = None if batch is None else batch.global_batch_size
            self.meter.resume(Update(*update), is_resized=saved.resized, declared_size=size)

    def expected_iterations(self) -> int:
        """Return the declared or measured length of an accumulation, whichever is longer."""
        batch = declared_batch()
        declared = None if batch is None else batch.accumulation_steps(self._group.size)
        return max(declared or 1, self.meter.expected_iterations)

    def expected_update(self, step: int, loop: range) -> range:
        """Return the steps of the update in progress, given the known steps of the ``loop``.

        The range is empty if its end is unknown, and starts at 0 if its start is unknown too. An
        update that crosses an end of the loop has an unknown end, because the script may count its
        accumulation within each epoch.
        """
        first, usual = self._optimizer_steps.update_step + 1, self.meter.usual_update
        if step == first and self._optimizer_steps.is_accumulating(self._items, step - 1):
            return range(0)  # Another optimizer is in the middle of its accumulation.
        if usual and usual.world_size == self._group.size:
            update = range(first, first + usual.iterations)
            if first in loop and update[-1] in loop:
                return update
        return range(first, first)

    def loop_starts(self, step: int, *, is_inside_epoch: bool) -> None:
        """Record that a loop is about to yield its first item in this process, after ``step``."""
        self._is_resumed_epoch = is_inside_epoch
        self._optimizer_steps.observe(self._items, step)
        is_accumulating = self._optimizer_steps.is_accumulating(self._items, step)
        if is_accumulating and self._saved_world_size != self._group.size:
            usual = self.meter.usual_update
            if usual is not None and usual.iterations > 1:
                self._group.report_once(_SPANS_EPOCHS)
        self.meter.on_loop_start(is_accumulating=is_accumulating)

    def iteration_completed(
        self, step: int, samples: int | None, *, is_last: bool, is_skipped: bool
    ) -> None:
        """Count a step with ``samples`` across all ranks. A short update may end the attempt."""
        # If a script handles a stop signal and continues, the caller's counter no longer advances.
        if step == self._counted_step:
            return
        self._counted_step = step
        self._optimizer_steps.observe(self._items, step)
        has_stepped = self._optimizer_steps.update_step == step
        if is_last and not is_skipped:
            # This reads the current accumulation, which `on_iteration_end` resets.
            self._check_epoch_end(step, has_stepped=has_stepped)

        findings = self.meter.on_iteration_end(
            samples, has_stepped=has_stepped, is_irregular=is_last or is_skipped
        )
        for finding in findings:
            self._handle_finding(finding)

    def _handle_finding(self, finding: ChangedBatch | ShortUpdate) -> None:
        """Print a finding, or end the attempt to discard a short update that is not saved yet."""
        match finding:
            case ChangedBatch(before, after):
                self._group.report(
                    f"the resize changed the global batch size from {before} to {after}; "
                    "reknit.accumulation_steps() can keep it constant"
                )
            case ShortUpdate(iterations, expected, can_discard=False) if (
                self._resume_check.saved_step > self._resumed_step
            ):
                self._resume_check.report_difference(
                    f"the first optimizer step after the resize had only {iterations} of "
                    f"{expected} micro-batches, and the states after step {self._resumed_step} "
                    f"contain it; {_COUNTER_HINT}, and pass --rollback-to with an earlier "
                    "checkpoint"
                )
            case ShortUpdate(iterations, expected):
                reason = (
                    f"the first optimizer step at that size had only {iterations} of {expected} "
                    f"micro-batches, and was discarded; {_COUNTER_HINT}"
                )
                # This ends the attempt, so that the job resumes at the saved world size.
                require_size(self._saved_world_size, reason, self._group)

    def _check_epoch_end(self, step: int, *, has_stepped: bool) -> None:
        """Report a resumed epoch that has missed the update with which other epochs end.

        With 10 batches and an accumulation of 4, a script steps after batches 4, 8 and 10. If its
        index restarts at zero, it misses the last of these. Either observation can occur first.
        """
        if has_stepped:
            self._steps_at_epoch_end |= self.meter.would_step_early
        elif self._is_resumed_epoch:
            self._has_missed_update = self._optimizer_steps.is_accumulating(self._items, step)
        if self._steps_at_epoch_end and self._has_missed_update:
            self._has_missed_update = False
            self._resume_check.report_difference(
                "the resumed epoch has missed its last optimizer step", _MISSED_LAST_UPDATE
            )


def _inside_epoch() -> str:
    remedy = advise(
        " (pass resizable=True to state.loop() or attach() if the loader's state_dict() is valid "
        'at any size, or resizable="approximate" to accept repeated or missed samples)',
        for_tool="",
    )
    return (
        "the position in its data cannot be transferred to another world size until the epoch "
        f"ends{remedy}"
    )
