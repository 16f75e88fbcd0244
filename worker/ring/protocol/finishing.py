"""The stages after the last step: storing the ledger, comparing states, and closing the ring."""

from __future__ import annotations

from . import events as ev
from . import instructions as op
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .recovery_plan import final_states_agree
from .stages import RingStage, Stages
from .step_log import StepLog
from .weights_check import WeightsCheck


class Finishing:
    """Ends a run whose last step has been committed.

    Each stage has one handler: `store_ledger` for `FINISHING`, `gather_digests` for `FINAL_CHECK`,
    and `send_goodbye` for `CLOSING`. A handler returns the ring thread's operation, or None if it
    has none. The caller then runs the next handler if the stage has changed, and waits otherwise.
    The `on_` methods handle the replies.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
        weights: WeightsCheck,
    ) -> None:
        self.finished = False  # All members have agreed on the final state.
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._weights = weights

    def store_ledger(self) -> op.StoreLedger | None:
        """Wait for the script to finish the last step. The first member then stores the ledger."""
        if not self._log.training_finished:
            if self._membership.interrupted:
                self._stages.end_ring()
            return None
        if self._membership.rank == 0:
            return op.StoreLedger()
        self._stages.enter(RingStage.FINAL_CHECK)
        return None

    def on_ledger_wait_ended(self, _: ev.LedgerWaitEnded) -> None:
        """Continue with the comparison."""
        self._stages.enter(RingStage.FINAL_CHECK)

    def gather_digests(self) -> op.GatherFinalDigests | None:
        """Exchange the digests of the final states, once the training thread has hashed its own."""
        membership = self._membership
        # A membership change must end the wait for the digest. If the run does not compare weights,
        # there is no such wait, because `vote` immediately returns a placeholder for the digest.
        if self._weights.enabled and membership.interrupted:
            self._stages.end_ring()
            return None

        # `Joining` withholds the digest while a sync is replacing the weights.
        digest = self._weights.vote(self._log.step, training_at_step=self._joining.training_at_step)
        if digest is None:
            return None
        return op.GatherFinalDigests(
            rank=membership.rank,
            size=len(membership.ring),
            weights_digest=digest,
            optimizer_digest=self._weights.optimizer_digest,
        )

    def on_final_digests_received(self, event: ev.FinalDigestsReceived) -> None:
        """Close the ring if the final states agree, and otherwise start a recovery."""
        if final_states_agree(event.digests):
            self._stages.enter(RingStage.CLOSING)
        else:
            reason = f"diverged: the workers have different states after step {self._log.total - 1}"
            # Reporting the link to a neighbor as broken starts the usual recovery.
            self._stages.end_ring_after_divergence(side="previous", reason=reason)

    def send_goodbye(self) -> op.SendGoodbye:
        """Notify the next worker that the run is complete."""
        return op.SendGoodbye(self._log.total)

    def on_goodbye_sent(self, _: ev.GoodbyeSent) -> None:
        """Stop the ring thread."""
        self.finished = True
        self._output.report_phase("finish")
        self._stages.enter(RingStage.STOPPED)
