"""Selects the training thread's tasks within a step.

    Copy      Copy the state for a joining worker.
    Verify    Hash the weights, so that the workers can compare their digests.
    Apply     Apply the all-reduce result of a committed step.
    Compute   Compute one of this worker's slots (micro-batches).
    Audit     Compute a slot redundantly, to detect silent data corruption.

The argument `step` is always the training thread's step. It is lower than `StepLog.step`, the first
uncommitted step, while the thread has results left to apply.
"""

from __future__ import annotations

from . import tasks
from .audit_state import AuditState
from .divergence import DivergenceHandler
from .leaving import Leaving
from .state_source import StateSource
from .step_log import StepLog
from .tasks import Result
from .verification import NO_DIGEST
from .weights_check import WeightsCheck


class TrainingTasks:
    """Decides whether the training thread copies, hashes, applies a result or computes a slot."""

    def __init__(
        self,
        *,
        log: StepLog,
        source: StateSource,
        leaving: Leaving,
        divergence: DivergenceHandler,
        weights: WeightsCheck,
        audit: AuditState,
    ) -> None:
        self._log = log
        self._source = source
        self._leaving = leaving
        self._divergence = divergence
        self._weights = weights
        self._audit = audit

    def take_next_task(self, step: int, *, finished: bool) -> tasks.Task | None:
        """Assign the next task to a training thread that is at `step`, or None if it must wait.

        The branches are in order of priority. A copy is first, because a peer is waiting for it.
        The digest must describe the weights before the result changes them. A result precedes
        `Leave`, so that the worker exits with all committed steps applied.

        `finished` means that the run is complete.
        """
        log = self._log
        if self._source.is_copy_due(step):
            return tasks.Copy(step)

        result = log.results.get(step)
        if self._needs_digest(step, result):
            return tasks.Verify(step)
        if result is not None:
            return self._start_result_task(step, result)
        if self._leaving.exit_reason is not None:
            return tasks.Leave(self._leaving.exit_reason)
        if step == log.total and finished:
            return tasks.Done()
        return self._start_slot_task(step)

    def _start_result_task(self, step: int, result: Result) -> tasks.Audit | tasks.Apply | None:
        """Return the task that applies a result, or None if the weights are wrong.

        A joining worker may first have to audit a slot of that step, to reproduce a peer's digests.
        """
        if not self._divergence.verify_weights_or_recover(step, result):
            return None
        slot = self._audit.join.start_replay(result.commit)
        if slot is not None:
            return tasks.Audit(step, slot)
        return tasks.Apply(step, result)

    def _start_slot_task(self, step: int) -> tasks.Compute | tasks.Audit | None:
        """Start one of this worker's slots, or else an audit, unless a handshake needs a digest."""
        is_in_progress = step == self._log.step and step < self._log.total
        if not is_in_progress or self._weights.requested:
            return None

        if (slot := self._log.next_free_slot()) is not None:
            self._weights.invalidate()  # The script could change the weights during the slot.
            return self._log.start_slot(slot)
        if (slot := self._audit.next_slot()) is not None:
            return tasks.Audit(step, slot)
        return None

    def _needs_digest(self, step: int, result: Result | None) -> bool:
        """Return whether the weights must be hashed for a result, a handshake or this step."""
        weights = self._weights
        log = self._log
        is_already_hashed = weights.step == step
        if not weights.enabled or is_already_hashed:
            return False
        if result is not None:
            # A committed step needs a digest only if there is an agreed one to compare it with.
            return result.commit.decision.weights_digest != NO_DIGEST
        if step != log.step:
            return False  # The workers vote only on the step in progress.
        if weights.requested:
            return True  # The recovery handshake is waiting for the digest.
        # The regular digest follows the last slot, so that it also detects a change of the weights
        # between two slots.
        return log.next_free_slot() is None and self._audit.next_slot() is None
