"""Responds to a detected mismatch by resyncing a worker, evicting it, or failing the run."""

from __future__ import annotations

from typing import Literal

from reknit._utils.errors import RefusedByJob, UsageError
from reknit.events import JobInexact, JobUnverified, Member, WorkerDiverged, WorkerRefused
from reknit.worker.ring.collective import redundant_computation
from reknit.worker.ring.collective.redundant_computation import AuditVerdict, Cause
from reknit.worker.ring.collective.step_agreement import busy_workers

from . import events as ev
from . import instructions as op
from .audit_state import AuditState
from .config import Config
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .stages import Stages
from .step_log import StepLog
from .tasks import Result
from .verification import NO_DIGEST, UPDATE_HINT, Diverged, Mismatch
from .weights_check import WeightsCheck


class DivergenceHandler:
    """Records the training thread's digests, and handles their comparison with those of peers.

    Two comparisons can fail:

    - Weights. Before this worker applies an all-reduce result, `verify_weights_or_recover` compares
      its weights with those of the step's *owners*, the workers that have computed the result. For
      example, a spare whose memory has flipped a bit detects that here, and fetches the state
      again.
    - Gradients. In an *audit*, two workers compute the same micro-batch. The all-reduce delivers
      the verdict, which `Stepping` passes to `handle_passed_audit` or `handle_failed_audit`.

    `RingProtocol` creates one instance, and owns the components that the constructor receives.
    """

    def __init__(
        self,
        config: Config,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
        weights: WeightsCheck,
        audit: AuditState,
    ) -> None:
        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._weights = weights
        self._audit = audit
        # This worker has published that the run is not bitwise reproducible.
        self._has_reported_inexact = False

    # -------------------------------------------------------------------------------------- Weights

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

        If not, resync or fail.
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

    # ------------------------------------------------------------------------ Redundant computation

    def on_slot_audited(self, event: ev.SlotAudited) -> None:
        """Record the digests of a micro-batch, unless the weights are about to be replaced."""
        if self._joining.awaits_weights:
            return
        audit = self._audit
        skipped = event.caught is not None and audit.caught_errors.record(event.caught)
        if event.step == self._log.step:
            audit.record_attempt(event.slot, event.batch, event.gradient, skipped=skipped)
        else:
            audit.record_replay(event.step, event.batch, event.gradient)

    def handle_passed_audit(self, step: int, verdict: AuditVerdict) -> None:
        """Handle a comparison that allows the commit.

        If it has found a difference, mark the run as inexact.
        """
        audit = self._audit
        config = self._config
        audit.accept_verdict(step, verdict)
        if verdict.cause == Cause.NONDETERMINISTIC:
            # The script is not deterministic, so further comparisons would be meaningless.
            audit.disable()
        elif verdict.cause != Cause.INEXACT_KERNELS or self._has_reported_inexact:
            return
        if config.worker != verdict.reporter:  # Only one worker publishes the finding.
            return

        self._has_reported_inexact = True
        samples = self._log.data.samples(step, verdict.slot)
        self._output.publish(
            JobInexact(
                run=config.run,
                worker="",  # The finding concerns the whole run.
                incarnation=self._membership.incarnation,
                node=config.node,
                difference=redundant_computation.describe(verdict, step, samples),
            )
        )

    def handle_failed_audit(self, step: int, verdict: AuditVerdict) -> None:
        """Repeat a failed comparison on all workers, or evict the workers that are faulty.

        Every member receives the same verdict, and acts on its cause:

        - `CONTESTED`: the first comparison differed, so the step is repeated with more attempts.
        - `NO_MAJORITY`: the faulty worker cannot be identified, so every worker fails.
        - `SKIPPED`: a script has skipped a micro-batch. Its worker fails, and the rest end the
          ring.
        - Otherwise the workers in `verdict.wrong` fail, `verdict.reporter` reports them, and the
          rest end the ring.

        A synthetic `LinkFailed` for the link to the previous member ends the ring, so that the
        usual recovery follows.
        """
        stages = self._stages
        worker = self._config.worker
        if verdict.cause == Cause.CONTESTED:
            self._audit.contest(verdict.slot)
            return

        compared = self._audit.last_verified_step(verdict.wrong, step)
        samples = self._log.data.samples(step, verdict.slot)
        reason = redundant_computation.describe(verdict, step, samples, compared=compared)
        faulty = worker in verdict.wrong
        if verdict.cause == Cause.NO_MAJORITY:
            stages.abort(Diverged(reason, hint=redundant_computation.NO_MAJORITY_HINT))
        elif verdict.cause == Cause.SKIPPED and faulty:
            hint = (
                "do not catch the exception; reknit then replaces this worker and recomputes the "
                "micro-batch on a different one"
            )
            stages.abort(UsageError(f"{reason}: {self._audit.caught_errors.latest}", hint=hint))
        elif verdict.cause == Cause.SKIPPED:
            stages.on_link_failed(ev.LinkFailed("previous", reason))
        elif faulty:
            stages.abort(RefusedByJob(reason))
        else:
            if worker == verdict.reporter:
                for member in self._membership.ring_world.members:
                    if member.worker in verdict.wrong:
                        self._report_faulty_member(member, step, verdict, reason)
            reason = f"diverged: {', '.join(verdict.wrong)} must be evicted"
            stages.end_ring_after_divergence("previous", reason)

    def _report_faulty_member(
        self, member: Member, step: int, verdict: AuditVerdict, reason: str
    ) -> None:
        subject: Literal["data", "gradient"] = (
            "data" if verdict.cause == Cause.DIFFERENT_DATA else "gradient"
        )
        self._output.publish(
            WorkerDiverged(
                worker=member.worker,
                incarnation=member.incarnation,
                node=member.node,
                generation=self._membership.generation,
                step=step,
                quantity=subject,
                digest=NO_DIGEST,
                expected_digest=NO_DIGEST,  # The correct digest, which a verdict does not contain.
                observer=self._config.worker,
            )
        )
        self._output.publish(
            WorkerRefused(worker=member.worker, incarnation=member.incarnation, reason=reason)
        )
