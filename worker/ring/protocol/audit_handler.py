"""Acts on the verdicts of audits, which detect silent data corruption.

In an *audit*, two workers compute the same micro-batch and compare digests of their gradients. The
all-reduce delivers the same verdict to all members. It lists the faulty workers in `wrong`, and
names one `reporter`, so that each finding is published once.
"""

from __future__ import annotations

from typing import Literal

from reknit._utils.errors import RefusedByJob, UsageError
from reknit.events import JobInexact, Member, WorkerDiverged, WorkerRefused
from reknit.worker.ring.collective import audit_messages
from reknit.worker.ring.collective.redundant_computation import AuditVerdict, Cause

from . import events as ev
from .audit_state import AuditState
from .config import Config
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .stages import Stages
from .step_log import StepLog
from .verification import NO_DIGEST, Diverged


class AuditHandler:
    """Passes this worker's digests to `AuditState`, and responds to each step's verdict.

    `Stepping` calls `handle_passed_audit` or `handle_failed_audit` after an all-reduce.
    `RingProtocol` owns the components that the constructor receives.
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
        audit: AuditState,
    ) -> None:
        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._audit = audit
        # This worker has published that the run is not bitwise reproducible.
        self._has_reported_inexact = False

    def on_slot_audited(self, event: ev.SlotAudited) -> None:
        """Record the digests of a micro-batch, unless the weights are about to be replaced."""
        if self._joining.awaits_weights:
            return
        audit = self._audit
        is_suspect_skip = False
        if event.caught is not None:  # The script has skipped the micro-batch after an exception.
            # The error is suspect until a comparison shows that the peers catch it too.
            is_suspect_skip = audit.caught_errors.record(event.caught)

        if event.step == self._log.step:
            audit.record_attempt(event.slot, event.batch, event.gradient, skipped=is_suspect_skip)
        else:  # A joining worker has recomputed a micro-batch of a committed step.
            audit.join.record_replay(event.step, event.batch, event.gradient)

    def handle_passed_audit(self, step: int, verdict: AuditVerdict) -> None:
        """Handle a comparison that allows the commit.

        A difference that is no worker's fault marks the run as not bitwise reproducible.
        """
        self._audit.accept_verdict(step, verdict)
        if verdict.cause == Cause.NONDETERMINISTIC:
            # The script is not deterministic, so further comparisons would be meaningless.
            self._audit.disable()
            self._report_inexact(step, verdict)
        elif verdict.cause == Cause.INEXACT_KERNELS and not self._has_reported_inexact:
            # The audits continue, and may find the same difference again.
            self._report_inexact(step, verdict)

    def _report_inexact(self, step: int, verdict: AuditVerdict) -> None:
        config = self._config
        if config.worker != verdict.reporter:
            return

        self._has_reported_inexact = True
        samples = self._log.data.samples(step, verdict.slot)
        self._output.publish(
            JobInexact(
                run=config.run,
                worker="",  # The finding concerns the whole run.
                incarnation=self._membership.incarnation,
                node=config.node,
                difference=audit_messages.describe(verdict, step, samples),
            )
        )

    def handle_failed_audit(self, step: int, verdict: AuditVerdict) -> None:
        """Repeat a failed comparison on all workers, or evict the workers that are faulty.

        Every member receives the same verdict, and acts on its cause:

        - `CONTESTED`: the first comparison differed, so the step is repeated to find a majority.
        - `NO_MAJORITY`: the faulty worker cannot be identified, so every worker fails.
        - `SKIPPED`: a script has skipped a micro-batch. Its worker fails, and the rest end the
          ring.
        - Otherwise the workers in `verdict.wrong` fail, `verdict.reporter` reports them, and the
          rest end the ring.

        A worker fails with `Stages.abort`, which stops its ring thread and raises the error in its
        script. Each remaining worker ends the ring by reporting the link to its previous neighbor
        as broken, which starts the usual recovery. Except after `SKIPPED`, that report is marked
        as a divergence.
        """
        if verdict.cause == Cause.CONTESTED:
            self._audit.contest(verdict.slot)
            return

        verified_step = self._audit.last_verified_step(verdict.wrong, step)
        samples = self._log.data.samples(step, verdict.slot)
        reason = audit_messages.describe(verdict, step, samples, compared=verified_step)
        if verdict.cause == Cause.NO_MAJORITY:
            self._stages.abort(Diverged(reason, hint=audit_messages.NO_MAJORITY_HINT))
        elif verdict.cause == Cause.SKIPPED:
            self._handle_skipped_slot(verdict, reason)
        else:
            self._evict_faulty_workers(step, verdict, reason)

    def _handle_skipped_slot(self, verdict: AuditVerdict, reason: str) -> None:
        if self._config.worker in verdict.wrong:
            hint = (
                "do not catch the exception; reknit then replaces this worker and recomputes the "
                "micro-batch on a different one"
            )
            caught = self._audit.caught_errors.latest
            self._stages.abort(UsageError(f"{reason}: {caught}", hint=hint))
        else:
            self._stages.on_link_failed(ev.LinkFailed("previous", reason))

    def _evict_faulty_workers(self, step: int, verdict: AuditVerdict, reason: str) -> None:
        worker = self._config.worker
        if worker in verdict.wrong:
            self._stages.abort(RefusedByJob(reason))
            return

        if worker == verdict.reporter:
            for member in self._membership.ring_world.members:
                if member.worker in verdict.wrong:
                    self._report_faulty_member(member, step, verdict, reason)
        self._stages.end_ring_after_divergence(
            side="previous", reason=f"diverged: {', '.join(verdict.wrong)} must be evicted"
        )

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
