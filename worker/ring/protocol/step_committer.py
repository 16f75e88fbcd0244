"""Applies a committed step, or the early end of the run, to the state of the ring protocol."""

from __future__ import annotations

from reknit.worker.ring.collective.step_agreement import StepDecision

from . import events as ev
from . import instructions as op
from .audit_state import AuditState
from .checkpoint_requests import CheckpointRequests
from .leaving import Leaving
from .output import ProtocolOutput
from .step_log import StepLog
from .tasks import Result
from .weights_check import WeightsCheck


class StepCommitter:
    """Updates each part of the protocol that follows the committed steps, in the required order.

    Args:
        output: Collects the instructions to perform, and provides the time.
        log: Stores the committed results.
        leaving: Decides after each step whether this worker is still needed.
        checkpoints: Follows the ring's decisions to save.
        weights: Tracks whether this worker's weights match those of its peers.
        audit: Schedules the *audits*, in which two workers compute one micro-batch.
        num_slots: The number of micro-batches in a step.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        *,
        log: StepLog,
        leaving: Leaving,
        checkpoints: CheckpointRequests,
        weights: WeightsCheck,
        audit: AuditState,
        num_slots: int,
    ) -> None:
        self._output = output
        self._log = log
        self._leaving = leaving
        self._checkpoints = checkpoints
        self._weights = weights
        self._audit = audit
        self._num_slots = num_slots

    def commit(self, result: Result, *, publish: bool) -> None:
        """Store the all-reduce result of a committed step, and advance to the next step.

        A recovery or a catch-up also calls this for a result that this worker has missed. Only one
        worker passes `publish`, and records the step in the event log's *ledger*.
        """
        commit = result.commit
        decision = result.commit.decision
        self._checkpoints.follow(self._output.now, commit)
        # This precedes `append`, so that a stop in the last step is not an interruption.
        if self._is_data_exhausted(decision):
            self._log.on_data_exhausted(ev.DataExhausted(commit.step + 1))

        self._weights.mark_verified_if_equal(commit.step, decision.weights_digest)
        self._log.append(result)
        self._audit.on_committed(commit)
        self._output.emit(op.Commit(result, publish))
        if publish and decision.checkpoint:
            # The event log should have the records of all saved steps.
            self._output.emit(op.FlushLedger())
        # This may flush the ledger too, so it must follow `op.Commit`.
        self._leaving.on_step_committed(commit)

    def _is_data_exhausted(self, decision: StepDecision) -> bool:
        """Return whether the data stream of every slot has reached the end of its last epoch."""
        # A lane is the partition of the stream that one slot reads. `last` marks the last epoch.
        exhausted = [slot for slot, note in decision.lanes if note.ended and note.last]
        return len(exhausted) == self._num_slots

    def end_run_before(self, step: int, ended_by: frozenset[str], *, interrupted: bool) -> None:
        """End the run before `step`, because workers have left the loop or have to leave."""
        self._log.end_before(step, ended_by, interrupted=interrupted)
        self._weights.invalidate()  # The final digest also covers the optimizer state.
