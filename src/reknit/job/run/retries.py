"""Decides whether and when a script is started again, after a failure or to test its resume.

Only a script that is *known to resume* is restarted. Any other script may start at step 0, and
overwrite its own checkpoints.

An outage of a data source and a bug both raise the same exception in every attempt. The job can
only distinguish them by retrying for a while, because an outage ends. This *retry period* grows
with the time for which the run has *worked*, that is, trained. See docs/design/restart-mode.md.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from reknit.events import Event, JobSubmitted, LastStepReported, MilestoneReached

# The longest time in seconds for which a repeated failure is retried.
MAX_RETRY_PERIOD = 600.0
# A run that has trained for this many seconds gets the whole `MAX_RETRY_PERIOD`.
_WORK_FOR_MAX_PERIOD = 3600.0
# A script that fails within this many seconds of training has not shown that it can work, so its
# retry period is 0.
MIN_WORK = 0.5
# The bounds in seconds of the first pause that is not zero.
_SHORTEST_FIRST_PAUSE = 1.0
_LONGEST_FIRST_PAUSE = 10.0
# The successive pauses as multiples of that pause. The last factor repeats.
_PAUSE_FACTORS = (0, 1, 2, 4, 6)


def advise_on_restarts(spec: JobSubmitted) -> str:
    """Return how to enable restarts for a script that is not known to resume."""
    if spec.attach:
        return (
            "no Trainer of transformers or Lightning has started training; to enable restarts, "
            "pass --max-restarts N, and let a script without a Trainer load its own checkpoints"
        )
    return (
        "to enable restarts, use reknit.State or an attached Trainer (--attach), both of which "
        "take effect once training has started, or pass --max-restarts N if the script loads its "
        "own checkpoints"
    )


def explain_no_restart(spec: JobSubmitted) -> str:
    """Return why a script that is not known to resume is not restarted, with advice."""
    return f"the script is not known to resume ({advise_on_restarts(spec)})"


def shows_resume(event: Event, run: str) -> bool:
    """Return whether an event shows that the script of a run resumes after a restart."""
    match event:
        case JobSubmitted(known_to_resume=True) | MilestoneReached():
            return event.run == run
        case LastStepReported(step=int()):
            # This report also proves it, in case the milestones were lost with an event log.
            return event.run == run
    return False


def spec_after(spec: JobSubmitted, event: Event) -> JobSubmitted:
    """Update `known_to_resume` and `setup_seed`, or return the same object if neither changes."""
    match event:
        case MilestoneReached(run=spec.run) if event.setup_seed != spec.setup_seed:
            spec = replace(spec, setup_seed=event.setup_seed)
    if not spec.known_to_resume and shows_resume(event, spec.run):
        return as_resumable(spec)
    return spec


def as_resumable(spec: JobSubmitted) -> JobSubmitted:
    """Mark a run as known to resume, and apply the shorter timeouts that a resume makes safe."""
    return replace(
        spec,
        known_to_resume=True,
        stuck_after=spec.resumable_stuck_after or spec.stuck_after,
        join_timeout=spec.resumable_join_timeout or spec.join_timeout,
    )


def retry_period(worked: float) -> float:
    """Return how long a repeated failure is retried, given how long the run has worked.

    The period is 10 s after one second of work, 77 s after a minute, and ten minutes after an hour
    or more.
    """
    if worked < MIN_WORK:
        return 0.0
    return MAX_RETRY_PERIOD * math.sqrt(min(1.0, worked / _WORK_FOR_MAX_PERIOD))


def retry_pause(failures: int, worked: float) -> float:
    """Return the seconds to wait before the next attempt: 0, 10, 20, 40, 60, 60 and so on.

    The pauses are up to ten times shorter if the run has hardly worked.

    Args:
        failures: The number of failures since the run last made progress, starting at 1.
        worked: The seconds for which the run has worked.
    """
    first_pause = min(max(retry_period(worked) / 2, _SHORTEST_FIRST_PAUSE), _LONGEST_FIRST_PAUSE)
    position = min(failures, len(_PAUSE_FACTORS)) - 1
    return first_pause * _PAUSE_FACTORS[position]


# --- The restarts of `--test-resume` and `--test-resume-at` ---

# The steps from the start of a run to its first test. The number is prime, so that a periodic
# schedule in the script is unlikely to be in its initial state, which would hide a missing restore.
_EARLY_STEPS = 13
# The offset of the test in a later epoch, which forces the resume to skip some of its batches.
_STEPS_INTO_EPOCH = 3


class ResumeTestPlan(Struct, frozen=True):
    """The resume tests that a run has not completed yet."""

    # The steps at which tests are due. Each test restores the first snapshot at or after its step.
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
        # If a run starts in a later epoch, as after a requeue, its first test already covers a
        # resume in such an epoch, so no further test is added.
        is_first_step = step == self.start_step + 1
        steps = self.steps if is_first_step else self.steps | {step + _STEPS_INTO_EPOCH}
        return replace(self, steps=steps, awaits_later_epoch=False)

    def after_test(self, restored_step: int) -> ResumeTestPlan:
        """Return the plan without the tests that a resume after `restored_step` covers."""
        remaining = frozenset(step for step in self.steps if step > restored_step)
        return replace(self, steps=remaining)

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
