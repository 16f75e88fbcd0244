"""One worker's part in the redundant computation that detects silent data corruption.

``collective.redundant_computation`` describes the checks, and evaluates their digests.

A *slot* is one micro-batch of a step, and an *attempt* holds the digests from one computation of a
slot. For example, worker A owns slot 3 in an audited step, and worker B computes that slot too.
Both report an attempt. If the digests differ, the slot is *contested*: the step is not committed,
and all workers with slots compute slot 3 several times to identify the faulty worker.

A joining worker is also checked while it catches up. A member provides an attempt as a *reference*,
and the joining worker recomputes that slot in a *replay*. The worker remains *unproven* until it
has taken part in a comparison within the ring. ``join_audit`` shows the timeline of a join.

The same reports carry the digest of a custom sampler's order, once per epoch and generation.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from reknit.events import Range
from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import NO_STEP, AuditAttempt, AuditVerdict
from reknit.worker.ring.collective.step_agreement import Committed

from .data_audit import CaughtErrors, SampleOrderCheck
from .join_audit import AuditSchedule, Reference, References, Replays


class DataQueries(NamedTuple):
    """The callbacks through which the ring protocol obtains information about the training data.

    Attributes:
        used_slots: The number of slots of a step that contain samples.
        samples: The sample IDs, for error messages.
        order: The epoch and its custom sampler's digest.
        auditable: Whether other workers' slots of a step are cheap to fetch.
    """

    used_slots: Callable[[int], int]
    samples: Callable[[int, int], tuple[int, ...]] = lambda _step, _slot: ()
    order: Callable[[int], tuple[int, int] | None] = lambda _step: None
    auditable: Callable[[int], bool] = lambda _step: True


class StepView(Protocol):
    """The part of the protocol's state that determines which slots are computed redundantly."""

    worker: str
    step: int
    total: int  # The number of steps in the run.
    owners: tuple[Range, ...]  # The assignment of the current step's slots to workers.

    @property
    def generation(self) -> int:
        """The generation in which the current step is computed."""

    def own_slots(self) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in the current step."""


class AuditState:
    """Tracks the micro-batches that this worker computes redundantly, and their digests.

    In an audited step, a member computes the slots from `next_slot`, passes their digests to
    `record_attempt`, and sends them with `report`. If the digests differ, `contest` makes it repeat
    the slot. Otherwise `accept_verdict` and then `on_committed` end the step.

    During a join, the member that provides the state calls `state_copied` and `reference`. The
    joining worker calls `reset_for_sync`, and then `start_replay` and `record_replay`.
    """

    def __init__(self, view: StepView, data: DataQueries, *, enabled: bool) -> None:
        # Whether this worker takes part in the scheduled checks.
        self.enabled = enabled
        # This worker has received its state, and none of its slots was compared since.
        self.unproven = False
        self.schedule = AuditSchedule()
        self.caught_errors = CaughtErrors()

        self._view = view
        self._data = data
        self._sample_order = SampleOrderCheck(data.order)
        # The step that `_attempts` and `_contested_slot` belong to.
        self._step: int | None = None
        # The digests that this worker has computed in that step.
        self._attempts: list[AuditAttempt] = []
        # The slot whose digests have differed in that step.
        self._contested_slot: int | None = None
        self._references = References()
        self._replays = Replays()

    # ----------------------------------------------------------------------- Every member: one step

    def covers(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is compared, so that its digests must be reported."""
        if step == self._view.step:
            return slot in self._required_attempts() or slot == self._reference_slot()
        # Only a replay is compared in a step other than the ring's current one.
        return self._replays.covers(step, slot)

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
        """Store the digests of a slot of the current step, for `report` and for `reference`.

        `skipped` means that the script has skipped the slot after an error that may be specific to
        this worker, such as running out of memory.
        """
        step = self._view.step
        self._discard_other_steps(step)
        # After successful replays, the schedule of checks may count from the step of the copy.
        copy_step = self._replays.checked_since(step, unproven=self.unproven)
        attempt = AuditAttempt(
            slot=slot,
            worker=self._view.worker,
            batch_digest=batch_digest,
            gradient=gradient_digest,
            left_out=skipped,
            is_unverified=self.unproven,  # The wire format uses a different name.
            state_copy_step=NO_STEP if copy_step is None else copy_step,
        )
        self._attempts.append(attempt)
        if slot == self._reference_slot():
            self._references.provide(step, attempt)

    def report(self) -> tuple[AuditAttempt, ...]:
        """Return the digests of this step's micro-batches, and of the sample order if due."""
        view = self._view
        attempts = list(self._current_attempts())
        digest = self._sample_order.unverified_digest(view.generation, view.step)
        if digest is not None and view.own_slots():
            order = redundant_computation.SampleOrder(view.worker, digest, self.unproven)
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
            self.mark_proven()
        self._discard_other_steps(step + 1)

    # ------------------------------------------------------------------- Every member: the schedule

    def start_schedule_at(self, step: int) -> None:
        """Count the intervals between checks from `step`."""
        self.schedule.start_step = step

    def disable(self) -> None:
        """Take no further part in the scheduled checks."""
        self.enabled = False

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified or computed without `workers`."""
        return self.schedule.last_verified_step(workers, step)

    # ----------------------------------------------------------- The member that provides the state

    def state_copied(self, step: int) -> None:
        """Start to provide references for a worker that joins with the state before `step`."""
        self._references.copied_step = step

    def reference(self) -> AuditAttempt | None:
        """Return the digests that joining workers must reproduce for the current step, if any."""
        return self._references.of_step(self._view.step)

    # --------------------------------------------------------------------------- The joining worker

    def reset_for_sync(self) -> None:
        """Discard the micro-batch digests, because a sync will replace the weights.

        A contested slot remains, because it is a decision of the whole ring about the step.
        """
        self._attempts = []
        self.unproven = True
        self._replays = Replays()

    def start_replay(self, committed: Committed) -> int | None:
        """Start to replay a result's reference, if that is useful, and return its slot."""
        step = committed.step
        reference = committed.decision.reference
        if reference is None or not self._replays.accepts(step):
            return None

        needs_proof = self.enabled and self.unproven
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

    # ------------------------------------------------------------------------------------ Internals

    def _discard_other_steps(self, step: int) -> None:
        """Discard the digests and the contested slot if they belong to a different step."""
        if self._step != step:
            self._step = step
            self._attempts = []
            self._contested_slot = None

    def _current_attempts(self) -> list[AuditAttempt]:
        return self._attempts if self._step == self._view.step else []

    def _is_check_due(self, start_step: int | None) -> bool:
        step = self._view.step
        if not self.enabled:
            return False
        return redundant_computation.is_audit_due(step, start_step) and self._data.auditable(step)

    def _reference_slot(self) -> int | None:
        """Return the slot that serves as the current step's reference, if one is due."""
        copied_step = self._references.copied_step
        if copied_step is None:
            return None
        steps_since_copy = self._view.step - copied_step
        if not 0 <= steps_since_copy <= redundant_computation.REFERENCE_STEPS:
            return None
        if not self._is_check_due(copied_step):
            return None
        return max(self._view.own_slots(), default=None)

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
        if step >= view.total or not self._is_check_due(self.schedule.start_step):
            return {}

        checks = redundant_computation.select_checks(
            step, view.owners, self._data.used_slots(step), self.schedule.start_step
        )
        required = collections.Counter[int]()
        for check in checks:
            if check.owner == view.worker:
                required[check.slot] += 1
            if check.checker == view.worker:
                required[check.slot] += 1
        return required
