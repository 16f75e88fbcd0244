"""One worker's part in the redundant computation that detects silent data corruption.

``collective.redundant_computation`` describes the checks, and evaluates their digests.

A *slot* is one micro-batch of a step, and an *attempt* holds the digests from one computation of a
slot. For example, worker A owns slot 3 in an audited step, and worker B computes that slot too.
Both report an attempt. If the digests differ, the slot is *contested*: the step is not committed,
and all workers with slots compute slot 3 several times to identify the faulty worker.

The same reports carry the digest of a custom sampler's order, once per epoch and generation.
"""

from __future__ import annotations

import collections
from collections.abc import Iterable

from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import AuditAttempt, AuditVerdict
from reknit.worker.ring.collective.step_agreement import Committed

from .audit_selection import AuditSelector, DataQueries, StepView
from .data_audit import CaughtErrors, SampleOrderCheck
from .join_audit import AuditSchedule
from .join_checks import JoinChecks


class AuditState:
    """Tracks the micro-batches that this worker computes redundantly, and their digests.

    In an audited step, a member computes the slots from `next_slot`, passes their digests to
    `record_attempt`, and sends them with `report`. If the digests differ, `contest` makes it repeat
    the slot. Otherwise the all-reduce calls `accept_verdict`. `on_committed` follows for every
    result, including those that this worker receives from a peer without taking part in their step.

    Attributes:
        schedule: Tracks the step from which the intervals between checks count.
        caught_errors: The errors after which the script has skipped a slot.
        join: Checks a joining worker against a member's attempts (*references*). That worker is
            *unproven* until one of its slots has also been compared within the ring.
    """

    def __init__(self, view: StepView, data: DataQueries, *, enabled: bool) -> None:
        self.schedule = AuditSchedule()
        self.caught_errors = CaughtErrors()
        self._selector = AuditSelector(view, data, self.schedule, enabled=enabled)
        self.join = JoinChecks(view, self._selector)

        self._view = view
        self._sample_order = SampleOrderCheck(data.order)
        # The step that `_attempts` and `_contested_slot` belong to.
        self._step: int | None = None
        # The digests that this worker has computed in that step.
        self._attempts: list[AuditAttempt] = []
        # The slot whose digests have differed in that step.
        self._contested_slot: int | None = None

    # ------------------------------------------------------------------------------------- One step

    def covers(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is compared, so that its digests must be reported."""
        if step == self._view.step:
            return slot in self._required_attempts() or slot == self.join.reference_slot()
        # Only a joining worker compares a slot in a step other than the ring's current one.
        return self.join.is_replayed(step, slot)

    def next_slot(self) -> int | None:
        """Return the next slot that this worker must compute for comparison, if any."""
        required = self._required_attempts()
        if not required:
            return None
        done = collections.Counter(attempt.slot for attempt in self._current_attempts())
        for slot, times in required.items():
            if done[slot] < times:
                return slot
        return None

    def record_attempt(
        self, slot: int, batch_digest: int, gradient_digest: int, *, skipped: bool
    ) -> None:
        """Store the digests of a slot of the current step, for `report` and as a reference.

        `skipped` means that the script has skipped the slot after an error that may be specific to
        this worker, such as running out of memory.
        """
        step = self._view.step
        self._discard_other_steps(step)
        attempt = AuditAttempt(
            slot=slot,
            worker=self._view.worker,
            batch_digest=batch_digest,
            gradient=gradient_digest,
            left_out=skipped,
            is_unverified=self.join.unproven,  # The wire format uses a different name.
            state_copy_step=self.join.credited_copy_step(),
        )
        self._attempts.append(attempt)
        self.join.offer_reference(attempt)

    def report(self) -> tuple[AuditAttempt, ...]:
        """Return the digests of this step's micro-batches, and of the sample order if due."""
        view = self._view
        attempts = list(self._current_attempts())
        digest = self._sample_order.unverified_digest(view.generation, view.step)
        if digest is not None and view.own_slots():
            order = redundant_computation.SampleOrder(view.worker, digest, self.join.unproven)
            attempts.append(order.encode())
        return tuple(attempts)

    def contest(self, slot: int) -> None:
        """Make this worker repeat a micro-batch for which the workers' results differ."""
        self._discard_other_steps(self._view.step)
        self._contested_slot = slot

    def accept_verdict(self, step: int, verdict: AuditVerdict) -> None:
        """Record that a step passed its comparison, which verifies its epoch's sample order."""
        self._sample_order.mark_verified(self._view.generation, step)
        self.caught_errors.end_step(has_passed_comparison=bool(verdict.num_verified_slots))

    def on_committed(self, committed: Committed) -> None:
        """End a step: advance the schedule, and mark this worker as proven if it was compared."""
        step = committed.step
        self.schedule.advance(committed)
        has_taken_part = self._step == step and bool(self._attempts)
        if committed.decision.audit.num_verified_slots and has_taken_part:
            self.join.mark_proven()
        self._discard_other_steps(step + 1)

    def reset_for_sync(self) -> None:
        """Discard the micro-batch digests, because a sync will replace the weights.

        A contested slot remains, because it is a decision of the whole ring about the step.
        """
        self._attempts = []
        self.join.reset_for_sync()

    # --------------------------------------------------------------------------------- The schedule

    def start_schedule_at(self, step: int) -> None:
        """Count the intervals between checks from `step`."""
        self.schedule.start_step = step

    def disable(self) -> None:
        """Take no further part in the scheduled checks."""
        self._selector.enabled = False

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified or computed without `workers`."""
        return self.schedule.last_verified_step(workers, step)

    # ------------------------------------------------------------------------------------ Internals

    def _discard_other_steps(self, step: int) -> None:
        """Discard the digests and the contested slot if they belong to a different step."""
        if self._step != step:
            self._step = step
            self._attempts = []
            self._contested_slot = None

    def _current_attempts(self) -> list[AuditAttempt]:
        return self._attempts if self._step == self._view.step else []

    def _required_attempts(self) -> dict[int, int]:
        """Return how often this worker must compute each slot that the current step compares."""
        view = self._view
        step = self._view.step
        # This precedes the schedule, because a slot can be contested in any step: for example, if
        # the script has caught an out-of-memory error and skipped the slot.
        if self._step == step and self._contested_slot is not None:
            if not view.own_slots():
                return {}
            return {self._contested_slot: redundant_computation.RECOMPUTE_ATTEMPTS}
        return self._selector.scheduled_attempts()
