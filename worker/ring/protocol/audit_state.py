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
from reknit.worker.ring.collective.step_agreement import Committed, busy_workers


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
        # The assignment that `_first_steps` reflects.
        self._owners: tuple[Range, ...] = ()
        # The value of `start_step` at the latest comparison.
        self._checked_start: int | None = None

    def advance(self, committed: Committed) -> None:
        """Update the schedule after a committed step."""
        has_same_owners = self._owners == committed.owners == committed.decision.owners
        if not has_same_owners:
            self._restart_for_new_workers(committed)

        if committed.decision.audit.checked:
            self.last_compared = committed.step
            self._checked_start = self.start_step

    def _restart_for_new_workers(self, committed: Committed) -> None:
        """Restart the schedule of checks when a worker receives its first slots."""
        step = committed.step
        decision = committed.decision
        active = set(busy_workers(committed.owners))
        next_active = {owner.worker for owner in decision.owners}
        if next_active - active:
            # A planned join: step 109 assigns slots to a new worker, so the checks start at 110.
            self.start_step = step + 1
        elif decision.audit.since != NO_STEP:
            # In step 110, that worker reports that it has reproduced the references since step 100.
            # The checks count from there, unless a later start has already been checked.
            self.start_step = decision.audit.since
            if self._checked_start is not None:
                self.start_step = max(self.start_step, self._checked_start)
        elif active - self._first_steps.keys():
            # No decision has announced the worker: a recovery gave it slots in step 110 itself.
            self.start_step = step

        self._first_steps = {worker: self._first_steps.get(worker, step) for worker in active}
        self._owners = committed.owners

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified or computed without `workers`."""
        first_computed = min(self._first_steps.get(worker, step) for worker in workers)
        if self.last_compared is None:
            return first_computed - 1
        return max(self.last_compared, first_computed - 1)


class _Replays:
    """The references that a joining worker has recomputed since its latest sync.

    If they match, they count as its first checks, which then do not delay the ring.
    """

    def __init__(self) -> None:
        # The reference whose replay was started last.
        self._current: _Reference | None = None
        # The replays of all earlier steps have finished or were omitted.
        self._next_step = 0
        # The step of the copy whose references this worker has reproduced.
        self._reproduced_since: int | None = None
        self._has_differed = False

    def accepts(self, step: int) -> bool:
        """Return whether a step's reference is still useful. None is after a mismatch."""
        return step >= self._next_step and not self._has_differed

    def start(self, reference: _Reference) -> None:
        """Expect the digests for a reference."""
        self._current = reference

    def covers(self, step: int, slot: int) -> bool:
        """Return whether the latest replay is that of the given micro-batch."""
        if self._current is None:
            return False
        return self._current.step == step and self._current.attempt.slot == slot

    def record(self, step: int, batch: int, gradient: int) -> None:
        """Compare a replayed slot with its reference. A mismatch voids the earlier matches."""
        if self._current is None or self._current.step != step:
            return
        reference = self._current.attempt
        self._next_step = step + 1
        if (batch, gradient) != (reference.batch, reference.gradient):
            # Two workers cannot decide which of them is wrong, so the ring's own checks have to
            # find the cause.
            self._has_differed = True
            self._reproduced_since = None
        elif self._reproduced_since is None:
            self._reproduced_since = reference.since

    def checked_since(self, step: int, *, unproven: bool) -> int | None:
        """Return the step from which this worker's checks count, or None if it missed one."""
        since = self._reproduced_since
        if since is None or not unproven:
            return since

        # `step - 1` is exempt. If the first slots are in step 109, they arrive with the result of
        # step 108, which is too late to replay it. The check in step 109 replaces that replay.
        for unchecked in range(self._next_step, step - 1):
            if redundant_computation.is_audit_due(unchecked, since):
                return None
        return since


class _References:
    """The digests that a member provides to a joining worker, after it has copied its state."""

    def __init__(self) -> None:
        # The step before which this worker has last copied its state for a joining worker.
        self.copied_step: int | None = None
        self._latest: _Reference | None = None

    def provide(self, step: int, attempt: AuditAttempt) -> None:
        """Make one of this worker's attempts the reference of a step."""
        assert self.copied_step is not None
        self._latest = _Reference(step, dataclasses.replace(attempt, since=self.copied_step))

    def of_step(self, step: int) -> AuditAttempt | None:
        """Return the reference of a step, if it has one."""
        if self._latest is None or self._latest.step != step:
            return None
        return self._latest.attempt


class AuditState:
    """Tracks the micro-batches that this worker computes redundantly, and their digests.

    In an audited step, a member computes the slots from `next_slot`, passes their digests to
    `record`, and sends them with `report`. If the digests differ, `contest` makes it repeat the
    slot. Otherwise `accept_verdict` and then `advance_schedule` end the step.

    During a join, `record` also passes digests to `_References` on the member that has copied its
    state, and to `_Replays` on the joining worker.
    """

    def __init__(self, view: StepView, data: DataQueries, *, enabled: bool) -> None:
        # Whether this worker takes part in the scheduled checks.
        self.enabled = enabled
        # This worker has received its state, and none of its slots was compared since.
        self.unproven = False
        self.schedule = AuditSchedule()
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
        # The step that `_attempts` and `_contested_slot` belong to.
        self._step: int | None = None
        # The digests that this worker has computed in that step.
        self._attempts: list[AuditAttempt] = []
        # The slot whose digests have differed in that step.
        self._contested_slot: int | None = None
        self._references = _References()
        self._replays = _Replays()

    def disable(self) -> None:
        """Take no further part in the scheduled checks."""
        self.enabled = False

    def mark_proven(self) -> None:
        """Stop treating this worker as a joining worker whose slots were never compared."""
        self.unproven = False

    def mark_inexact_reported(self) -> None:
        """Record that this worker has published that the run is not bitwise reproducible."""
        self.reported_inexact = True

    def covers(self, step: int, slot: int) -> bool:
        """Return whether a micro-batch is compared, so that its digests must be reported."""
        if step == self._view.step:
            return slot in self._required_attempts() or slot == self._reference_slot()
        return self._replays.covers(step, slot)

    def state_copied(self, step: int) -> None:
        """Start to provide references for a worker that joins with the state before `step`."""
        self._references.copied_step = step

    def reference(self) -> AuditAttempt | None:
        """Return the digests that joining workers must reproduce for the current step, if any."""
        return self._references.of_step(self._view.step)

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

        self._replays.start(_Reference(step, reference))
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
        if step != self._view.step:
            self._replays.record(step, batch, gradient)
            return

        self._discard_other_steps(step)
        since = self._replays.checked_since(step, unproven=self.unproven)
        attempt = AuditAttempt(
            slot=slot,
            worker=self._view.worker,
            batch=batch,
            gradient=gradient,
            left_out=skipped,
            new=self.unproven,
            since=NO_STEP if since is None else since,
        )
        self._attempts.append(attempt)
        if slot == self._reference_slot():
            self._references.provide(step, attempt)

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

    def accept_verdict(self, step: int, verdict: AuditVerdict) -> None:
        """Record that a step passed its comparison, which verifies its epoch's sample order."""
        self._agreed_order = None
        sample_order = self._data.order(step)
        if sample_order is not None:
            epoch, _ = sample_order
            self._agreed_order = (self._view.generation, epoch)

        if self.caught_error is not None and verdict.checked:
            self._common_errors.add(self.caught_error)
        self.caught_error = None

    def advance_schedule(self, committed: Committed) -> None:
        """Update the schedule after a committed step. A comparison in it proves this worker."""
        step = committed.step
        self.schedule.advance(committed)
        has_taken_part = self._step == step and bool(self._attempts)
        if committed.decision.audit.checked and has_taken_part:
            self.unproven = False
        self._discard_other_steps(step + 1)

    def reset_for_sync(self) -> None:
        """Discard the micro-batch digests, because a sync will replace the weights."""
        self._attempts = []
        self.unproven = True
        self._replays = _Replays()

    def last_verified_step(self, workers: Iterable[str], step: int) -> int:
        """Return the latest step before `step` that was verified or computed without `workers`."""
        return self.schedule.last_verified_step(workers, step)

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
        # A skipped slot is contested even without an audit.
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
