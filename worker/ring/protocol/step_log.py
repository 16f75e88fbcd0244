"""Stores the committed results that a worker still needs, and its slots of the step in progress."""

from __future__ import annotations

from typing import NamedTuple

from reknit._utils.errors import StaleGeneration
from reknit.events import Range
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.step_agreement import SlotPlan

from . import events as ev
from . import instructions as op
from .audit_selection import DataQueries
from .membership import Membership
from .output import ProtocolOutput
from .slot_progress import SlotProgress
from .tasks import Compute, Result


class _CachedSlots(NamedTuple):
    step: int
    owners: tuple[Range, ...]
    slots: list[int]


class RunEnd(NamedTuple):
    """Why a run ends before its last scheduled step. The defaults mean that it does not."""

    ended_by: frozenset[str] = frozenset()  # The workers whose scripts have left the loop.
    interrupted: bool = False  # The ring ends only because its workers were asked to leave.
    data_exhausted: bool = False


class StepLog:
    """The position of one worker in the sequence of steps.

    The ring and the training thread advance separately. For example, `step` is 12 and
    `training_step` is 10 on a worker that is catching up. The ring has then committed steps 10 and
    11, and their all-reduce results wait in `results` until the training thread has applied them.
    `slots` holds this worker's progress on its micro-batches of step 12.

    A commit advances `step` through `append`. A recovery or a repeated step uses `assign`, the
    start of a sync uses `clear_and_restart_at`, and a restored or received state uses
    `set_step_and_chain`. Only `move_training_to` changes `training_step`.

    To *release* a computed slot or a result returns its buffer for reuse. To *forget* it drops only
    the reference. To *stop* an unfinished slot makes it free to be started again.

    A run can end early in three ways, each of which updates `total` and records its cause in `end`:

        method             cause                                  field of `end`
        append             all workers leave after the commit     interrupted
        end_before         workers end the run before a step      ended_by, interrupted
        on_data_exhausted  the data stream has ended              data_exhausted

    Callers must hold `RingDriver.lock`, except for `slots_of` and to read a single attribute.
    """

    def __init__(
        self,
        worker: str,
        data: DataQueries,
        output: ProtocolOutput,
        membership: Membership,
        *,
        shape: Shape,
        total: int,
    ) -> None:
        self.worker = worker
        self.data = data
        # The step in progress. This worker has the results of all earlier steps that it needs.
        self.step = 0
        # The training thread's step, or None before it has a state.
        self.training_step: int | None = None
        # The number of steps after which the run ends. An early end lowers it.
        self.total = total
        self.end = RunEnd()
        # The rolling hash of all results before `step`.
        self.chain = 0
        # The slot assignment of `step`.
        self.owners: tuple[Range, ...] = ()
        # The shape of the latest result.
        self.shape = shape
        # The shape of the slots that the training thread computes.
        self.slot_shape = shape
        self.slots = SlotProgress(output)
        # The results that are not applied yet, and always the latest one.
        self.results: dict[int, Result] = {}

        self._output = output
        self._membership = membership
        self._plan: SlotPlan | None = None
        # The slots that this worker took over in a recovery.
        self._reassigned_slots: set[int] = set()

        self._own_slots = _CachedSlots(self.step, self.owners, slots=[])

    # -------------------------------------------------------------------------------------- Queries

    @property
    def generation(self) -> int:
        """The generation in which the step in progress is computed."""
        return self._membership.generation

    @property
    def plan(self) -> SlotPlan | None:
        """The latest assignment that the shards service has proposed for the current generation."""
        if self._plan is None or self._plan.generation != self.generation:
            return None
        return self._plan

    @property
    def applied_steps(self) -> int:
        """The number of steps in the training thread's weights, which is 0 before it has any."""
        return self.training_step or 0

    @property
    def training_finished(self) -> bool:
        """Whether the script has finished the last step."""
        return self.training_step is not None and self.training_step >= self.total

    def slots_of(self, step: int) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in `step`."""
        used = self.data.used_slots(step)
        slots: list[int] = []
        for owner in self.owners:
            if owner.worker == self.worker:
                slots.extend(range(owner.first, min(owner.end, used)))
        return slots

    def own_slots(self) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in the current step."""
        # The result is cached, because each step needs it about ten times. `owners` is immutable,
        # so its identity is a cheap proof that it has not changed.
        cached = self._own_slots
        if cached.step != self.step or cached.owners is not self.owners:
            cached = _CachedSlots(self.step, self.owners, self.slots_of(self.step))
            self._own_slots = cached
        return cached.slots

    def next_free_slot(self) -> int | None:
        """Return this worker's first slot that the training thread has not started, if any."""
        if self.step < self.total:
            return self.slots.first_free(self.own_slots())
        return None

    # ---------------------------------------------------------------------------------------- Slots

    def on_plan_received(self, event: ev.PlanReceived) -> None:
        """Keep an assignment from the shards service if it is the latest."""
        if self._plan is None or event.plan.revision > self._plan.revision:
            self._plan = event.plan

    def on_slot_abandoned(self, event: ev.SlotAbandoned) -> None:
        """Make a slot free again."""
        self.slots.stop([event.slot])

    def on_slot_shape_changed(self, event: ev.SlotShapeChanged) -> None:
        """Record the layout of the slots that follow."""
        self.slot_shape = event.shape

    def start_slot(self, slot: int) -> Compute:
        """Assign a free slot to the training thread."""
        self.slots.start(slot)
        return Compute(self.step, slot, is_reassigned=slot in self._reassigned_slots)

    def add_slots(self, event: ev.SlotsComputed, *, valid: bool) -> bool:
        """Store a sum of slots, or release it if it is not `valid` or not needed.

        Returns whether it was stored.
        """
        slots = event.sum.slots
        self.slots.stop(slots)
        missing = set(self.own_slots()) - self.slots.computed.keys()
        is_needed = event.step == self.step and missing.issuperset(slots)
        if not (valid and is_needed):
            # A recovery has made some of these slots obsolete. A sum cannot be divided, so the
            # remaining slots are recomputed.
            self._output.emit(op.ReleaseBuffers((event.sum.buffer,)))
            return False
        self.slots.add(event)
        return True

    def assign(self, step: int, owners: tuple[Range, ...]) -> None:
        """Continue at `step` with a new assignment.

        If `step` is already in progress, this keeps the sums whose slots this worker still owns.
        Otherwise, it releases all computed slots, and stops all unfinished slots.
        """
        if step == self.step:
            before = set(self.own_slots())
        else:
            before = set()
            self.release_slots()
            self.slots.stop_all()

        self.step = step
        self.owners = owners
        own = set(self.own_slots())
        # Only slots that are added to an existing share of this step are traced as recomputed.
        self._reassigned_slots = own - before if before else set()
        self.slots.keep_only(own)

    def clear_assignment(self) -> None:
        """Stop computing slots until the next assignment."""
        self.owners = ()

    def release_slots(self) -> None:
        """Release all computed slots."""
        self.slots.release_all()

    # -------------------------------------------------------------------------------------- Results

    def append(self, result: Result) -> None:
        """Store the result of a committed step, and advance to the next step.

        If all workers leave after that step (`decision.stop`) although steps remain, the run ends
        as interrupted.
        """
        commit = result.commit
        self.results[commit.step] = result
        self.step = commit.step + 1
        self.chain = commit.chain
        self.shape = result.shape
        self.owners = commit.decision.owners
        if commit.decision.stop and self.step < self.total:
            self.total = self.step
            self.end = self.end._replace(interrupted=True)
        self._reassigned_slots.clear()
        self.release_slots()
        self.release_applied_results()

    def set_step_and_chain(self, step: int, chain: int) -> None:
        """Continue from a state that was restored or received, and not reached through results."""
        self.step = step
        self.chain = chain

    def clear_and_restart_at(self, step: int, owners: tuple[Range, ...], chain: int) -> None:
        """Forget all slots and results, and queue the results from `step` on."""
        # These buffers do not return to the pool, because a link may still be sending them.
        self.slots.forget_all()
        self.results.clear()
        self.assign(step, owners)
        self.chain = chain

    def move_training_to(self, step: int, *, abandons_slots: bool = True) -> None:
        """Record that the weights of the training thread contain all steps before `step`.

        Args:
            step: The training thread's next step.
            abandons_slots: Whether to stop the unfinished slots. It is false if the thread has
                loaded an obsolete state, because the sync restarted during the load.
        """
        self.training_step = step
        if abandons_slots:
            self.slots.stop_all()

    def release_applied_results(self) -> None:
        """Release the results that the training thread has applied."""
        # The latest result is kept, because after a failure some member may lack exactly that one.
        self.release_results_before(min(self.applied_steps, self.step - 1))

    def release_results_before(self, end: int) -> None:
        """Release the results of the steps before `end`."""
        for step in [step for step in self.results if step < end]:
            self._output.emit(op.ReleaseResult(self.results.pop(step)))

    def forget_result(self, step: int) -> None:
        """Remove a corrupted result, so that it is never sent."""
        del self.results[step]

    # ------------------------------------------------------------------------------- End of the run

    def end_before(self, step: int, ended_by: frozenset[str], *, interrupted: bool) -> None:
        """End the run before `step`, because workers have left the loop or have to leave."""
        self.total = step
        self.end = self.end._replace(ended_by=ended_by, interrupted=interrupted)
        # A worker that lacks the last result may still need its slots of that step.
        if self.step >= step:
            self.release_slots()

    def check_can_reach(self, step: int) -> None:
        """Raise `StaleGeneration` if this worker has agreed to end before the ring's `step`."""
        ends_early = bool(self.end.ended_by) or self.end.interrupted
        if ends_early and self.total < step:
            raise StaleGeneration(
                f"this worker stopped training after step {self.total - 1}, but the other workers "
                "have continued",
                hint="its agent restarts it, so that it can join them",
            )

    def on_data_exhausted(self, event: ev.DataExhausted) -> None:
        """End the run, because the data stream has ended."""
        self.total = min(self.total, event.step)
        self.end = self.end._replace(data_exhausted=True)
