"""Checks a joining worker while it catches up, and schedules the checks that follow its join.

In a *check* (an audit), two workers compute the same micro-batch (*slot*) and compare their
digests. An `AuditAttempt` holds the digests of one such computation.

A *reference* is an attempt of the member that has copied its state for the joining worker. In a
*replay*, the joining worker recomputes that slot while it catches up, and compares the digests.
The worker is *unproven* until it has also taken part in a check within the ring.

The member uses `References`, and the joining worker uses `Replays`. Every worker keeps an
`AuditSchedule`, which follows the committed steps. The timeline of a join is:

    step     event                                         effect
    100      A member copies its state.                    References.copied_step = 100
    100-108  The member provides a reference per check.    Each has state_copy_step = 100.
             The joining worker reproduces them.           Replays.checked_since returns 100.
    109      That worker is assigned slots of step 110.    AuditSchedule.start_step = 110
    110      The worker passes a check, and reports 100.   AuditSchedule.start_step = 100

Checks are due 0, 1, 2, 4, 8, ... steps after `start_step`, so the next ones are in steps 116 and
132. If the worker's replays have ended early or produced different digests, `checked_since` returns
None. `start_step` then remains 110, and the checks are in 111, 112, 114 and so on.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from reknit.events import Range
from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import AuditAttempt
from reknit.worker.ring.collective.step_agreement import Committed, busy_workers


class Reference(NamedTuple):
    """The digests of one micro-batch of a step, which a joining worker has to reproduce."""

    step: int
    attempt: AuditAttempt


class AuditSchedule:
    """Tracks the step from which the intervals between checks count. Each join restarts them.

    Attributes:
        start_step: That step, or None until a committed step or a recovery has set it.
        last_compared: The latest step in which slots were compared, if any.
    """

    def __init__(self) -> None:
        self.start_step: int | None = None
        self.last_compared: int | None = None
        # The step since which each worker has had slots.
        self._first_steps: dict[str, int] = {}
        # The assignment with which the latest committed step was computed.
        self._previous_owners: tuple[Range, ...] = ()
        # The value of `start_step` after the step `last_compared`.
        self._start_at_last_check: int | None = None

    def advance(self, committed: Committed) -> None:
        """Update the schedule after a committed step.

        `committed.owners` computed that step, and `committed.decision.owners` compute the next
        step. A planned join thus updates `start_step` twice: in the example above, the owners will
        change in the commit of step 109, and have changed in the commit of step 110.
        """
        owners_have_changed = committed.owners != self._previous_owners
        owners_will_change = committed.decision.owners != committed.owners
        if owners_have_changed or owners_will_change:
            self.start_step = self._start_step_after(committed)
            self._record_owners(committed)

        # This is recorded last, because `_start_step_after` needs the previous check's value.
        if committed.decision.audit.num_verified_slots:
            self.last_compared = committed.step
            self._start_at_last_check = self.start_step

    def _start_step_after(self, committed: Committed) -> int | None:
        """Return a new worker's first step, the step of its state copy, or the current start."""
        decision = committed.decision
        active = set(busy_workers(committed.owners))
        next_active = {owner.worker for owner in decision.owners}
        if next_active - active:
            # A planned join: the new worker has its first slots in the next step.
            return committed.step + 1
        if decision.audit.credits_references:
            # The new worker has passed its first check, and has reproduced all references.
            if self._start_at_last_check is None:
                return decision.audit.state_copy_step
            # If the copy is from step 100, but a second worker's checks count from step 105, the
            # result is 105, because that worker still needs its frequent checks.
            return max(decision.audit.state_copy_step, self._start_at_last_check)
        if active - self._first_steps.keys():
            # No decision has announced the worker: a recovery gave it slots in this step.
            return committed.step
        return self.start_step

    def _record_owners(self, committed: Committed) -> None:
        self._first_steps = {
            worker: self._first_steps.get(worker, committed.step)
            for worker in busy_workers(committed.owners)
        }
        self._previous_owners = committed.owners

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified or computed without `workers`."""
        first_computed = min(self._first_steps.get(worker, step) for worker in workers)
        if self.last_compared is None:
            return first_computed - 1
        return max(self.last_compared, first_computed - 1)


class Replays:
    """The references that a joining worker has recomputed since its latest sync.

    If they match, they count as its first checks, which then do not delay the ring.
    """

    def __init__(self) -> None:
        # The reference whose replay was started last.
        self._current: Reference | None = None
        # The replays of all earlier steps have finished or were omitted.
        self._next_step = 0
        # The step of the copy whose references this worker has reproduced.
        self._reproduced_since: int | None = None
        self._has_differed = False

    def accepts(self, step: int) -> bool:
        """Return whether a step's reference is still useful. Return False after a mismatch."""
        return step >= self._next_step and not self._has_differed

    def start(self, reference: Reference) -> None:
        """Expect the digests for a reference."""
        self._current = reference

    def covers(self, step: int, slot: int) -> bool:
        """Return whether the latest replay is that of the given micro-batch."""
        if self._current is None:
            return False
        return self._current.step == step and self._current.attempt.slot == slot

    def record(self, step: int, batch_digest: int, gradient_digest: int) -> None:
        """Compare a replayed slot with its reference. A mismatch voids the earlier matches."""
        if self._current is None or self._current.step != step:
            return
        reference = self._current.attempt
        self._next_step = step + 1
        if (batch_digest, gradient_digest) != (reference.batch_digest, reference.gradient):
            # Two workers cannot decide which of them is wrong, so the ring's own checks have to
            # find the cause.
            self._has_differed = True
            self._reproduced_since = None
        elif self._reproduced_since is None:
            self._reproduced_since = reference.state_copy_step

    def checked_since(self, step: int, *, unproven: bool) -> int | None:
        """Return the step of the state copy if the replays count as checks, or else None.

        They count if at least one replay has matched, none has differed, and no check was missed
        between the latest replay and `step`.

        Args:
            step: The step in which this worker is computing a slot.
            unproven: Whether this worker still awaits its first check within the ring. After that
                check it performs no more replays, so it cannot miss any.
        """
        since = self._reproduced_since
        if since is None or not unproven:
            return since

        # `step - 1` is exempt. If the first slots are in step 110, they arrive with the result of
        # step 109, which is too late to replay it. The check in step 110 replaces that replay.
        for unchecked in range(self._next_step, step - 1):
            if redundant_computation.is_audit_due(unchecked, since):
                return None
        return since


class References:
    """The digests that a member provides to a joining worker, after it has copied its state."""

    def __init__(self) -> None:
        # The step before which this worker has last copied its state for a joining worker.
        self.copied_step: int | None = None
        self._latest: Reference | None = None

    def provide(self, step: int, attempt: AuditAttempt) -> None:
        """Make one of this worker's attempts the reference of a step."""
        assert self.copied_step is not None
        self._latest = Reference(
            step, msgspec.structs.replace(attempt, state_copy_step=self.copied_step)
        )

    def of_step(self, step: int) -> AuditAttempt | None:
        """Return the reference of a step, if it has one."""
        if self._latest is None or self._latest.step != step:
            return None
        return self._latest.attempt
