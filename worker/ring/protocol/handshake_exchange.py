"""Starts a recovery handshake with this worker's progress report."""

from __future__ import annotations

from . import instructions as op
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .recovery_plan import HandshakeReport
from .step_log import StepLog
from .weights_check import WeightsCheck


class HandshakeExchange:
    """Handles the stage `HANDSHAKE`. `Handshaking` evaluates the reports that result from it."""

    def __init__(
        self,
        *,
        membership: Membership,
        log: StepLog,
        joining: Joining,
        leaving: Leaving,
        weights: WeightsCheck,
    ) -> None:
        self._membership = membership
        self._log = log
        self._joining = joining
        self._leaving = leaving
        self._weights = weights

    def exchange_reports(self) -> op.Handshake:
        """Exchange progress reports with all members."""
        self._joining.skip_to_received_state()
        return op.Handshake(self._membership.rank, len(self._membership.ring), self._build_report())

    def _build_report(self) -> HandshakeReport:
        """Build this worker's handshake report, in which an unavailable digest is 0."""
        log = self._log
        joining = self._joining
        weights = self._weights
        member = self._membership.member_of(self._membership.ring_world)
        assert member is not None
        digest = weights.digest_of(log.step)
        sketch = 0
        optimizer_digest = 0
        if digest:  # The other hashes are valid only together with the digest of this step.
            sketch = weights.sketch
            optimizer_digest = weights.optimizer_digest

        # Members with the same untrained state need no transfer. Weights from a peer count only
        # once they have been verified.
        initial_digest = 0
        if log.step == 0 and weights.verified and joining.initial_digest is not None:
            initial_digest = joining.initial_digest

        return HandshakeReport(
            worker=member.worker,
            incarnation=member.incarnation,
            role=member.role,
            last_result_step=log.step - 1,
            up_to_date=joining.has_confirmed_state,
            can_resend=log.step - 1 in log.results,
            owners=log.owners,
            computed=tuple(sorted(log.slots.computed)),
            plan=log.plan,
            chain=log.chain,
            initial_digest=initial_digest,
            last_step_in_memory=joining.last_step,
            restorable=-1 if joining.restorable_step is None else joining.restorable_step,
            leaving=self._leaving.is_leaving,
            finished=log.training_finished,
            weights_digest=digest,
            sketch=sketch,
            optimizer_digest=optimizer_digest,
            verified=weights.verified,
            total=log.total,
            ended_by=tuple(sorted(log.end.ended_by)),
            interrupted=log.end.interrupted,
        )
