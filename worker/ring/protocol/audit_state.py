"""One worker's part in the redundant computation that detects silent data corruption.

``collective.redundant_computation`` describes the checks, and evaluates their digests.
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Iterable
from typing import NamedTuple, Protocol

from reknit.events import Range
from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import NO_STEP, AuditAttempt, AuditVerdict
from reknit.worker.ring.collective.step_agreement import NEVER, Committed, busy_workers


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
    total: int
    owners: tuple[Range, ...]

    @property
    def generation(self) -> int:
        """The generation in which the current step is computed."""

    def own_slots(self) -> list[int]:
        """Return the indices of this worker's nonempty micro-batches in the current step."""


class _Reference(NamedTuple):
    """The digests of one micro-batch of a step, which a joining worker has to reproduce."""

    step: int
    attempt: AuditAttempt


class AuditState:
    """Tracks the micro-batches that this worker computes redundantly, and their digests.

    A worker can have three roles:

    - In an audited step, a member computes the slots from `next_slot`, passes their digests to
      `record`, and sends them with `report`. If the digests differ, `contest` makes it repeat the
      slot. Otherwise `committed` and then `follow` end the step.
    - After `state_copied`, a member also attaches the digests of one of its own slots to some
      steps, as a `reference` for the joining worker.
    - A joining worker recomputes those references (`next_replay`) while it catches up. If they
      match, they count as its first checks, which then do not delay the ring.
    """

    def __init__(self, view: StepView, data: DataQueries, *, enabled: bool) -> None:
        # Whether this worker takes part in the scheduled checks.
        self.enabled = enabled
        # This worker has received its state, and none of its slots was compared since.
        self.unproven = False
        # The first step of the worker that has computed slots for the shortest time.
        self.start_step = NEVER
        # The latest step in which slots were compared.
        self.last_compared = NO_STEP
        # The latest error that the script has caught instead of producing a gradient.
        self.caught_error: str | None = None
        # This worker has published that the run is not bitwise reproducible.
        self.reported_inexact = False

        self._view = view
        self._data = data
        # All workers have caught these errors, so the data causes them.
        self._common_errors: set[str] = set()
        # The generation and epoch for which the workers have compared their sample order.
        self._agreed_order: tuple[int, int] | None = None
        # The step since which each worker has had slots.
        self._first_steps: dict[str, int] = {}
        # The assignment that `_first_steps` reflects.
        self._owners: tuple[Range, ...] = ()
        # The step that `_attempts` and `_contested_slot` belong to.
        self._step: int | None = None
        # The digests that this worker has computed in that step.
        self._attempts: list[AuditAttempt] = []
        # The slot whose digests have differed in that step.
        self._contested_slot: int | None = None
        # The value of `start_step` at the latest comparison.
        self._checked_start = NO_STEP
        # The step before which this worker has last copied its state for a joining worker.
        self._copied_step = NEVER
        # The latest reference that this worker has provided.
        self._reference: _Reference | None = None
        # The latest reference that this worker has recomputed.
        self._replay: _Reference | None = None
        # The latest step for which that computation has finished.
        self._replayed_step = NO_STEP
        # The step of the copy whose references this worker has reproduced.
        self._reproduced_since = NO_STEP
        # A replay did not match its reference, so none follows until the next sync.
        self._replay_differed = False

    def covers(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is compared, so that its digests must be reported."""
        if step == self._view.step:
            return slot in self._required_attempts() or slot == self._reference_slot()
        if self._replay is None:
            return False
        return self._replay.step == step and self._replay.attempt.slot == slot

    def state_copied(self, step: int) -> None:
        """Start to provide references for a worker that joins with the state before `step`."""
        self._copied_step = step

    def reference(self) -> AuditAttempt | None:
        """Return the digests that joining workers must reproduce for the current step, if any."""
        if self._reference is None or self._reference.step != self._view.step:
            return None
        return self._reference.attempt

    def next_replay(self, committed: Committed) -> int | None:
        """Return the slot that this joining worker must recompute before it applies a result."""
        step = committed.step
        reference = committed.decision.reference
        if reference is None or step <= self._replayed_step:
            return None

        needs_proof = self.enabled and self.unproven
        if not needs_proof or self._replay_differed:
            return None
        # Once this worker has slots, the ring waits for it, and checks it in the same step.
        if self._view.own_slots():
            return None

        self._replay = _Reference(step, reference)
        return reference.slot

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

    def record(
        self, step: int, slot: int, batch: int, gradient: int, caught: str | None = None
    ) -> None:
        """Store the data and gradient digests of a micro-batch, for comparison with peers."""
        skipped = caught is not None and caught not in self._common_errors
        if skipped:
            self.caught_error = caught
        if step == self._view.step:
            self._discard_other_steps(step)
            attempt = AuditAttempt(
                slot=slot,
                worker=self._view.worker,
                batch=batch,
                gradient=gradient,
                left_out=skipped,
                new=self.unproven,
                since=self._checked_since(step),
            )
            self._attempts.append(attempt)
            if slot == self._reference_slot():
                reference = dataclasses.replace(attempt, since=self._copied_step)
                self._reference = _Reference(step, reference)
        elif self._replay is not None and self._replay.step == step:
            self._record_replay(step, self._replay.attempt, batch, gradient)

    def _record_replay(self, step: int, reference: AuditAttempt, batch: int, gradient: int) -> None:
        """Compare a replayed slot with its reference. A mismatch voids the earlier matches."""
        self._replayed_step = step
        if (batch, gradient) != (reference.batch, reference.gradient):
            # Two workers cannot decide which of them is wrong, so the ring's own checks have to
            # find the cause.
            self._replay_differed = True
            self._reproduced_since = NO_STEP
        elif self._reproduced_since == NO_STEP:
            self._reproduced_since = reference.since

    def _checked_since(self, step: int) -> int:
        """Return the step from which this worker's checks count, or `NO_STEP` if it missed one."""
        since = self._reproduced_since
        if since == NO_STEP or not self.unproven:
            return since

        # The check in `step` replaces one in the step before, whose result arrived together with
        # the first slots.
        for unchecked in range(self._replayed_step + 1, step - 1):
            if redundant_computation.is_audit_due(unchecked, since):
                return NO_STEP
        return since

    def contest(self, slot: int) -> None:
        """Make this worker repeat a micro-batch for which the workers' results differ."""
        self._discard_other_steps(self._view.step)
        self._contested_slot = slot

    def report(self) -> tuple[AuditAttempt, ...]:
        """Return the digests of this step's micro-batches, and of an unverified sample order."""
        view = self._view
        attempts = list(self._current_attempts())
        sample_order = self._data.order(view.step)
        if sample_order is None or not view.own_slots():
            return tuple(attempts)

        epoch, digest = sample_order
        if self._agreed_order != (view.generation, epoch):
            slot = redundant_computation.SAMPLE_ORDER_SLOT
            attempts.append(
                AuditAttempt(slot, view.worker, batch=digest, gradient=0, new=self.unproven)
            )
        return tuple(attempts)

    def committed(self, step: int, verdict: AuditVerdict) -> None:
        """Record that a step passed its comparison, which verifies its epoch's sample order."""
        self._agreed_order = None
        sample_order = self._data.order(step)
        if sample_order is not None:
            epoch, _ = sample_order
            self._agreed_order = (self._view.generation, epoch)

        if self.caught_error is not None and verdict.checked:
            self._common_errors.add(self.caught_error)
        self.caught_error = None

    def follow(self, committed: Committed) -> None:
        """Update the redundant computation schedule after a committed step.

        New workers are checked more often.
        """
        step = committed.step
        has_same_owners = self._owners == committed.owners == committed.decision.owners
        if not has_same_owners:
            self._follow_owners(committed)

        if committed.decision.audit.checked:
            self.last_compared = step
            self._checked_start = self.start_step
            if self._step == step and self._attempts:
                self.unproven = False
        self._discard_other_steps(step + 1)

    def _follow_owners(self, committed: Committed) -> None:
        """Restart the schedule of checks when a worker receives its first slots."""
        step = committed.step
        decision = committed.decision
        active = set(busy_workers(committed.owners))
        next_active = {owner.worker for owner in decision.owners}
        if next_active - active:
            self.start_step = step + 1
        elif decision.audit.since != NO_STEP:
            self.start_step = max(decision.audit.since, self._checked_start)
        elif active - self._first_steps.keys():
            self.start_step = step

        self._first_steps = {worker: self._first_steps.get(worker, step) for worker in active}
        self._owners = committed.owners

    def reset_for_sync(self) -> None:
        """Discard the micro-batch digests, because a sync will replace the weights."""
        self._attempts = []
        self.unproven = True
        self._replay = None
        self._replayed_step = NO_STEP
        self._reproduced_since = NO_STEP
        self._replay_differed = False

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified or computed without `workers`."""
        first_computed = min(self._first_steps.get(worker, step) for worker in workers)
        return max(self.last_compared, first_computed - 1)

    def _discard_other_steps(self, step: int) -> None:
        """Discard the digests and the contested slot if they belong to a different step."""
        if self._step != step:
            self._step = step
            self._attempts = []
            self._contested_slot = None

    def _current_attempts(self) -> list[AuditAttempt]:
        return self._attempts if self._step == self._view.step else []

    def _is_check_due(self, start_step: int) -> bool:
        step = self._view.step
        if not self.enabled:
            return False
        return redundant_computation.is_audit_due(step, start_step) and self._data.auditable(step)

    def _reference_slot(self) -> int | None:
        """Return the slot that serves as the current step's reference, if one is due."""
        steps_since_copy = self._view.step - self._copied_step
        if not 0 <= steps_since_copy <= redundant_computation.REFERENCE_STEPS:
            return None
        if not self._is_check_due(self._copied_step):
            return None
        return max(self._view.own_slots(), default=None)

    def _required_attempts(self) -> dict[int, int]:
        """Return how often this worker must compute each slot that the current step compares."""
        view = self._view
        step = self._view.step
        # A skipped slot is contested even without an audit.
        if self._step == step and self._contested_slot is not None:
            if not view.own_slots():
                return {}
            return {self._contested_slot: redundant_computation.RECOMPUTE_ATTEMPTS}
        if step >= view.total or not self._is_check_due(self.start_step):
            return {}

        checks = redundant_computation.select_checks(
            step, view.owners, self._data.used_slots(step), self.start_step
        )
        required = collections.Counter[int]()
        for check in checks:
            if check.owner == view.worker:
                required[check.slot] += 1
            if check.checker == view.worker:
                required[check.slot] += 1
        return required
