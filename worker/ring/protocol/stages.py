"""The stages of the ring thread, and the ways in which a ring ends."""

from __future__ import annotations

import enum
from typing import Literal

from reknit.events import RingBroken

from . import events as ev
from .membership import Membership
from .output import ProtocolOutput
from .recovery_reporter import RecoveryReporter
from .step_log import StepLog
from .weights_check import WeightsCheck


class RingStage(enum.Enum):
    """The states of the ring thread.

    A ring forms in `CONNECTING` and `HANDSHAKE`, trains in `REDUCING`, and completes the run in
    `FINISHING`, `FINAL_CHECK` and `CLOSING`. A failed or canceled operation normally returns to
    `IDLE`, and a fatal error leads to `STOPPED`.
    """

    IDLE = enum.auto()  # Waiting for a running generation that includes this worker.
    JOINING = enum.auto()  # Reading the rest of the catch-up stream.
    CONNECTING = enum.auto()
    HANDSHAKE = enum.auto()
    PREPARING_RESTORE = enum.auto()  # No member has the state, and this worker has to provide it.
    RESTORING = enum.auto()  # Waiting for the training thread to restore the state.
    AWAITING_DIGEST = enum.auto()  # The handshake needs this worker's vote on the weights.
    STARTING_SYNC = enum.auto()  # This worker needs a copy of the state.
    RESENDING = enum.auto()  # Some member has missed the latest result.
    REDUCING = enum.auto()
    DRAINING = enum.auto()  # The members have agreed on a graceful membership change.
    SWITCHING = enum.auto()  # Waiting for the generation that they have agreed on.
    FINISHING = enum.auto()  # Waiting for the script to finish the last step, and for the ledger.
    FINAL_CHECK = enum.auto()  # Comparing the members' final states.
    CLOSING = enum.auto()
    STOPPED = enum.auto()


class Stages:
    """The current stage of the ring thread.

    It handles the failure of an operation in the same way for all stages.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        membership: Membership,
        log: StepLog,
        weights: WeightsCheck,
        reporter: RecoveryReporter,
    ) -> None:
        self.current = RingStage.IDLE
        self._output = output
        self._membership = membership
        self._log = log
        self._weights = weights
        self._reporter = reporter

    @property
    def is_training(self) -> bool:
        """Whether the ring has recovered, and has not ended since."""
        return self.current in (RingStage.REDUCING, RingStage.DRAINING, RingStage.SWITCHING)

    def enter(self, stage: RingStage) -> None:
        """Move to a stage."""
        self.current = stage

    def end_ring(self) -> None:
        """Abandon the current ring, and wait for the next generation."""
        self.current = RingStage.IDLE
        self._weights.withdraw_request()
        self._membership.activate_pending_world()
        self._output.wake()

    def abort(self, error: Exception) -> None:
        """Stop the ring thread, and make the training thread raise an error."""
        self._output.fail(error)
        self.current = RingStage.STOPPED

    def end_ring_after_divergence(self, side: str, reason: str) -> None:
        """End the ring, and report its link on `side` as broken to obtain a new generation."""
        self.on_link_failed(ev.LinkFailed(side, reason, diverged=True))

    def on_link_failed(self, failure: ev.LinkFailed) -> None:
        """End the ring. Report the failure, unless a membership change explains it."""
        # The neighbor has seen that all final states agree.
        if failure.orderly and self._log.training_finished:
            self.end_ring()
            self.current = RingStage.CLOSING
            return
        self._reporter.on_stalled()
        self._output.report_phase("wait")
        if not self._membership.interrupted and self._membership.pending_world is None:
            self._report_broken_link(failure)
        self.end_ring()

    def _report_broken_link(self, failure: ev.LinkFailed) -> None:
        """Publish `RingBroken`, preferring a known local cause to the connection's error."""
        membership = self._membership
        mismatch = self._weights.mismatch_reason
        # Aborting a link causes a generic connection error, which hides the real cause. This worker
        # aborts its own links after a mismatch. A failed send also interrupts the incoming link,
        # although the previous worker is not at fault.
        if mismatch:
            failure = ev.LinkFailed(failure.side, mismatch, diverged=True)
        elif failure.send_error:
            failure = ev.LinkFailed("next", failure.send_error)

        side: Literal["previous", "next"]
        if failure.side == "previous":
            side = "previous"
            peer = membership.neighbor(-1)
        else:
            side = "next"
            peer = membership.neighbor(1)

        self._output.publish(
            RingBroken(
                worker=self._log.worker,
                incarnation=membership.incarnation,
                generation=membership.generation,
                step=self._log.step,
                peer=peer,
                side=side,
                error=failure.reason,
                unmade=failure.unmade,
                diverged=failure.diverged,
            )
        )
        self._reporter.on_broken(f"{peer}: {failure.reason}")
