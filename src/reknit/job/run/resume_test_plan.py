"""Decides at which steps `--test-resume` and `--test-resume-at` test a resume.

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

# The steps from the start of a run to its first test. The number is prime, so that a periodic
# schedule in the script is unlikely to be in its initial state, which would hide a missing restore.
_EARLY_STEPS = 13
# The offset of the test in a later epoch, which forces the resume to skip some of its batches.
_STEPS_INTO_EPOCH = 3


class ResumeTestPlan(msgspec.Struct, frozen=True):
    """The resume tests that a run has not completed yet."""

    # Each test restores the first possible snapshot from its step on.
    steps: frozenset[int] = frozenset()
    # Whether a further step is added once the first epoch has ended.
    awaits_later_epoch: bool = False
    # The step after which the run has started.
    start_step: int = 0

    @classmethod
    def for_run(
        cls, start_step: int, *, has_default_tests: bool, chosen_step: int | None
    ) -> ResumeTestPlan:
        """Return the plan of a run that starts after `start_step`.

        A chosen step that has passed is omitted.
        """
        steps = {start_step + _EARLY_STEPS} if has_default_tests else set()
        if chosen_step is not None and chosen_step > start_step:
            steps.add(chosen_step)
        return cls(frozenset(steps), has_default_tests, start_step)

    def in_later_epoch(self, step: int) -> ResumeTestPlan:
        """Return the plan after a step that does not belong to the first epoch."""
        if not self.awaits_later_epoch:
            return self
        # If a run starts in a later epoch, as after a requeue, its early test serves both purposes.
        is_first_step = step == self.start_step + 1
        steps = self.steps if is_first_step else self.steps | {step + _STEPS_INTO_EPOCH}
        return msgspec.structs.replace(self, steps=steps, awaits_later_epoch=False)

    def after_test(self, restored_step: int) -> ResumeTestPlan:
        """Return the plan without the tests that a resume after `restored_step` covers."""
        remaining = frozenset(step for step in self.steps if step > restored_step)
        return msgspec.structs.replace(self, steps=remaining)

    def is_due(self, step: int) -> bool:
        """Return whether a test should start after a step."""
        return any(planned <= step for planned in self.steps)


def most_advanced(plans: Iterable[ResumeTestPlan | None]) -> ResumeTestPlan | None:
    """Return the latest of the plans that the agents hold.

    A node that has joined later has an older one, or none.
    """
    held_plans = [plan for plan in plans if plan is not None]
    # A plan gains a step only when it stops waiting for a later epoch. Otherwise it loses steps.
    return min(
        held_plans, key=lambda plan: (plan.awaits_later_epoch, len(plan.steps)), default=None
    )
