"""Keeps the global batch of each Trainer in a script, and reports the usable world sizes."""

from __future__ import annotations

from collections.abc import Callable

from reknit._utils.formatting import format_count
from reknit.worker.process import usable_sizes

from . import batch_plan
from .accumulation import declared_batch
from .batch_plan import BatchPlan, Constraints
from .group import Group
from .snapshots.parts import Part


class BatchPlanner:
    """The batch plans of the trainings of one process.

    A *training* is one call of a Trainer or one outermost ``state.loop()``, numbered from 1. Its
    *plan* fixes the global batch. For example, a plan with 4 ranks and an accumulation of 2 gives
    an accumulation of 4 after a resize to 2 ranks.

    For each Trainer, all ranks call :meth:`prepare`, :meth:`choose` and :meth:`apply` in order.
    Only :meth:`prepare` is collective. :meth:`choose` has no side effects, and may be repeated.

    Args:
        group: The ranks.
        find_header: Returns the header of a saved state that has reached the training with the
            given number.

    Attributes:
        plans: The plan of each Trainer that has started, by the number of its training. Each
            snapshot includes them.
        saved: The saved plan of the current training, or ``None`` if :meth:`prepare` found none.
    """

    def __init__(self, group: Group, find_header: Callable[[int], Part | None]) -> None:
        self._group = group
        self._find_header = find_header
        self._training = 1
        # The size for which the script is written. It is known once reknit has adapted a Trainer.
        self._script_world_size: int | None = None
        self.plans: dict[int, BatchPlan] = {}
        self.saved: BatchPlan | None = None

    def prepare(self, training: int, *, has_saved_state: bool) -> None:
        """Read the saved plan of the next training. This is collective."""
        self._training = training
        self.saved = None
        if not has_saved_state:
            return
        header = self._find_header(training)
        if header is not None:
            self.saved = header.batch_plans.get(training)

    def choose(self, script_plan: BatchPlan, declared_world_size: int | None = None) -> BatchPlan:
        """Return the plan of the training.

        The first rule that applies determines the global batch:

        1. A resumed training keeps its saved plan if the world size differs from that plan's.
           Otherwise, there is no resize to compensate for, so the script's settings apply.
        2. A script that calls ``reknit.accumulation_steps`` has already adapted its settings to
           the current world size, so they apply unchanged.
        3. If the script names a world size, its settings are interpreted at that size.
        4. If reknit has adapted an earlier Trainer, for example from 4 ranks to 2, this Trainer
           gets ``script_plan.at(4)``. It thus has the same global batch as without the resize.
        5. Otherwise, the script's settings apply at the current world size.

        Args:
            script_plan: The script's current settings.
            declared_world_size: The world size for which they are meant, if the script names it.
        """
        if self.saved is not None:
            is_resized = self.saved.world_size != script_plan.world_size
            return self.saved if is_resized else script_plan
        if declared_batch() is not None:  # The script has called `reknit.accumulation_steps`.
            return script_plan
        if declared_world_size:
            return script_plan.at(declared_world_size)
        if self._script_world_size is not None:
            return script_plan.at(self._script_world_size)
        return script_plan

    def apply(self, plan: BatchPlan, script_plan: BatchPlan, constraints: Constraints) -> int:
        """Adopt a plan, and return the accumulation that the caller must set on its Trainer.

        This restricts the job to the world sizes that can keep the plan's global batch. If the
        current size is not among them, the call blocks until the agent kills the rank.

        Args:
            plan: The result of :meth:`choose`.
            script_plan: The settings that were passed to :meth:`choose`.
            constraints: The Trainer's other restrictions of the world size.

        Raises:
            UsageError: If the script's settings were edited, and contradict the plan.
        """
        usable = batch_plan.usable_sizes(plan, script_plan, constraints, declared_batch())
        usable_sizes.report(f"trainer-{self._training}", usable, world_size=script_plan.world_size)
        steps = batch_plan.accumulation_steps(plan, script_plan)
        self.plans[self._training] = plan
        if steps != script_plan.accumulation_steps:
            self._script_world_size = plan.world_size  # For rule 4 of `choose`.
        self._report(plan, script_plan, steps, is_resizable=len(usable.sizes) > 1)
        return steps

    def _report(
        self, plan: BatchPlan, script_plan: BatchPlan, steps: int, *, is_resizable: bool
    ) -> None:
        """Print a changed accumulation, or a new global batch that later resizes will keep."""
        is_new = self.saved is None or self.saved.global_batch_size != plan.global_batch_size
        if steps != script_plan.accumulation_steps:
            self._group.report_once(
                "changed the Trainer's gradient accumulation from "
                f"{script_plan.accumulation_steps} to {steps}, to keep the global batch that it "
                f"has with {format_count(plan.world_size, 'rank')}"
            )
        elif is_new and is_resizable:
            self._group.report_once(
                f"the Trainer's global batch has {format_count(plan.global_batch_size, 'sample')}"
            )
