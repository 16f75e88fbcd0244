"""One worker's part in checking a joining worker while it catches up.

The member that has copied its state provides the digests of one of its micro-batches (*slots*) as a
*reference*. The joining worker recomputes that slot in a *replay*. ``join_audit`` shows a timeline.
"""

from __future__ import annotations

from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import NO_STEP, AuditAttempt
from reknit.worker.ring.collective.step_agreement import Committed

from .audit_selection import AuditSelector, StepView
from .join_audit import Reference, References, Replays


class JoinChecks:
    """Decides when this worker provides a reference, and when it replays one.

    Attributes:
        unproven: This worker has received its state, and none of its slots was compared within the
            ring since. Replays do not clear this flag.
    """

    def __init__(self, view: StepView, selector: AuditSelector) -> None:
        self.unproven = False
        self._view = view
        self._selector = selector
        self._references = References()
        self._replays = Replays()

    # ----------------------------------------------------------- The member that provides the state

    def state_copied(self, step: int) -> None:
        """Start to provide references for a worker that joins with the state before `step`."""
        self._references.copied_step = step

    def reference(self) -> AuditAttempt | None:
        """Return the digests that joining workers must reproduce for the current step, if any."""
        return self._references.of_step(self._view.step)

    def reference_slot(self) -> int | None:
        """Return the slot that serves as the current step's reference, if one is due."""
        copied_step = self._references.copied_step
        if copied_step is None:
            return None
        steps_since_copy = self._view.step - copied_step
        if not 0 <= steps_since_copy <= redundant_computation.REFERENCE_STEPS:
            return None
        if not self._selector.is_check_due(copied_step):
            return None
        return max(self._view.own_slots(), default=None)

    def offer_reference(self, attempt: AuditAttempt) -> None:
        """Make an attempt of the current step its reference, if one is due for that slot."""
        if attempt.slot == self.reference_slot():
            self._references.provide(self._view.step, attempt)

    # --------------------------------------------------------------------------- The joining worker

    def reset_for_sync(self) -> None:
        """Start again as an unproven worker, because a sync will replace the weights."""
        self.unproven = True
        self._replays = Replays()

    def start_replay(self, committed: Committed) -> int | None:
        """Start to replay a result's reference, if that is useful, and return its slot."""
        step = committed.step
        reference = committed.decision.reference
        if reference is None or not self._replays.accepts(step):
            return None

        needs_proof = self._selector.enabled and self.unproven
        if not needs_proof:
            return None
        # Once this worker has slots, the ring waits for it, and checks it in the same step.
        if self._view.own_slots():
            return None

        self._replays.start(Reference(step, reference))
        return reference.slot

    def record_replay(self, step: int, batch_digest: int, gradient_digest: int) -> None:
        """Compare the digests of a replay with its reference. Ignore those of any other step."""
        self._replays.record(step, batch_digest, gradient_digest)

    def mark_proven(self) -> None:
        """Stop treating this worker as a joining worker whose slots were never compared."""
        self.unproven = False

    def is_replayed(self, step: int, slot: int) -> bool:
        """Return whether the latest replay is that of the given micro-batch."""
        return self._replays.covers(step, slot)

    def credited_copy_step(self) -> int:
        """Return the step of this worker's state copy if its replays count, or else `NO_STEP`.

        Checks are frequent after a join. Successful replays replace the first of them, so the ring
        then counts the intervals from the copy instead of from this worker's first slots.
        """
        copy_step = self._replays.checked_since(self._view.step, unproven=self.unproven)
        return NO_STEP if copy_step is None else copy_step
