"""Responds to weights that differ from those of the peers, by resyncing or failing the run."""

from __future__ import annotations

from reknit.events import JobUnverified, WorkerDiverged
from reknit.worker.ring.collective.step_agreement import busy_workers

from . import events as ev
from . import instructions as op
from .config import Config
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .step_log import StepLog
from .tasks import Result
from .verification import UPDATE_HINT, Diverged, Mismatch
from .weights_check import WeightsCheck


class DivergenceHandler:
    """Records the training thread's digests, and handles their comparison with those of peers.

    Before this worker applies an all-reduce result, `verify_weights_or_recover` compares its
    weights with those of the step's *owners*, the workers that have computed the result. For
    example, a spare whose memory has flipped a bit detects that here, and fetches the state again.
    `AuditHandler` handles gradients that differ.

    `RingProtocol` creates one instance, and owns the components that the constructor receives.
    """

    def __init__(
        self,
        config: Config,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        joining: Joining,
        weights: WeightsCheck,
    ) -> None:
        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._joining = joining
        self._weights = weights

    def on_digest_computed(self, event: ev.DigestComputed) -> None:
        """Record the digest of the weights, unless they are about to be replaced."""
        if event.step == self._log.training_step and not self._joining.awaits_weights:
            self._weights.record(
                event.step,
                event.digest,
                optimizer_digest=event.optimizer_digest,
                sketch=event.sketch,
            )

    def verify_weights_or_recover(self, step: int, result: Result) -> bool:
        """Return whether this worker has the weights that a result was computed with.

        If the weights differ, this starts a resync, or makes the training thread raise `Diverged`.
        """
        agreed = result.commit.decision.weights_digest
        own = self._weights.digest
        worker = self._config.worker
        if not self._weights.differs_from(step, agreed):
            self._weights.mark_verified_if_equal(step, agreed)
            return True

        reason = (
            f"diverged: step {step} was computed with weight digest {agreed:016x}, but this "
            f"worker has {own:016x}"
        )
        used = self._log.data.used_slots(step)
        if len(busy_workers(result.commit.owners, used)) > 1:
            # The owners have compared their weights, so they outvote this worker.
            self.discard_state(reason, Mismatch(worker, "weights", own, agreed, "majority"))
        else:  # Either the only owner or this worker is wrong, and the step is already committed.
            self._output.publish(
                JobUnverified(run=self._config.run, step=step, worker=worker, reason=reason)
            )
            hint = (
                "two workers have no majority to decide which is correct, so the run resumes "
                "from its latest checkpoint"
            )
            self._output.fail(Diverged(reason, hint=f"{hint}; {UPDATE_HINT}"))
        return False

    def discard_state(self, reason: str, mismatch: Mismatch) -> None:
        """Discard this worker's corrupted state, and abort its links to force a resync."""
        self._weights.record_corruption(reason, mismatch)
        self._joining.discard_state()
        step = self._log.applied_steps
        self.report_mismatch(mismatch, step, self._membership.incarnation, self._config.node)
        self._output.emit(op.RestartCatchUp())
        self._output.emit(op.AbortLinks())
        self._output.wake()

    def report_mismatch(self, mismatch: Mismatch, step: int, incarnation: int, node: str) -> None:
        """Publish that a worker's state differs from the correct one."""
        self._output.publish(
            WorkerDiverged(
                worker=mismatch.worker,
                incarnation=incarnation,
                node=node,
                generation=self._membership.generation,
                step=step,
                quantity=mismatch.what,
                digest=mismatch.digest,
                expected_digest=mismatch.correct_digest,
                attribution=mismatch.by,
                observer=self._config.worker,
            )
        )
