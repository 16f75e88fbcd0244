"""Acts on the differences between the members: reports them, evicts a worker, or rolls back.

`agreement.outvoted` and `audits.judge` decide which member is wrong.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence
from typing import Final, NoReturn

from reknit._utils.errors import RefusedByJob, ReknitError, UsageError
from reknit.events import JobInexact, WorkerDiverged, WorkerRolledBack
from reknit.network.links.ring_links import LinkBroken

from . import agreement, audits
from .agreement import DIVERGENCE_HINT, Diverged, Mismatch, Report, Rollback
from .audits import Audit, Cause
from .replica.local_state import LocalState

_FLIP_HINT = (
    "under `reknit run --ring`, such steps are repeated; if the script edits that tensor, do so "
    "under torch.no_grad() instead of through .data or NumPy"
)


class Judge:
    """One worker's response to the verdicts of the handshakes.

    Attributes:
        rollback: The one that this worker has started, after which it never trains again.
    """

    def __init__(self, state: LocalState) -> None:
        self.rollback: Rollback | None = None
        self._state = state
        self._job = state.job
        self._membership = state.membership
        # The error with which this worker ends after the rollback, if it is to blame.
        self._fault: ReknitError | None = None
        self._has_reported_kernels = False

    def compare_states(self, holders: Sequence[Report]) -> dict[str, Mismatch]:
        """Return the holders that are outvoted. If this worker is among them, discard its state."""
        try:
            mismatches = agreement.outvoted(holders)
        except Diverged as error:
            # Unlike checkpoints, the snapshots were not compared in full.
            self._state.saving.delete_snapshots()
            self.stop_together(error)
        if not mismatches:
            self._judge_flip(holders)
            return mismatches

        own = mismatches.get(self._job.worker)
        if own:
            observer = next(each.worker for each in holders if each.worker not in mismatches)
            self._report(own, observer)
        # A wrong frozen base may have reached committed steps.
        if suspects := [name for name, each in mismatches.items() if each.unverified_steps]:
            reason = f"the frozen weights of {', '.join(suspects)} differ from the other workers'"
            if self._job.worker in suspects:  # Repeated failures end the run.
                self._fault = Diverged(reason, hint=DIVERGENCE_HINT)
            steps = max(each.unverified_steps for each in mismatches.values())
            self._roll_back(Rollback(holders[0].position.step - steps, reason))
        if own:
            self._state.discard()
        return mismatches

    def stop_together(self, error: ReknitError) -> NoReturn:
        """Raise an error that all members derive from the same message, once all of them have it.

        A peer without that message would only see a broken link, and would continue alone.
        """
        with contextlib.suppress(LinkBroken):
            self._wait_for_peers()
        raise error

    def _judge_flip(self, holders: Sequence[Report]) -> None:
        """Roll back if no intact copy of the frozen base remains, and otherwise accept a change."""
        if witness := agreement.unconfirmed_flip(holders):
            position = holders[0].position
            good_step = position.base_unverified_since
            reason = f"a bit of the frozen {witness.flipped} has flipped on {witness.worker}"
            if self._job.bus is None:
                raise Diverged(f"{reason} since step {good_step}", hint=_FLIP_HINT)
            if witness.worker == self._job.worker:
                mismatch = Mismatch("weights", 0, 0, "checksum", position.step - good_step)
                self._report(mismatch, witness.worker)
            self._roll_back(Rollback(good_step, reason))
        if agreement.have_all_hashed(holders):
            self._state.replica.accept_flip()

    def compare_attempts(self, audit: Audit, reports: Sequence[Report]) -> bool:
        """Compare the audit results of all owners, and return False if a faulty peer is evicted."""
        position = self._state.position
        job = self._job
        owners = [report for report in reports if report.has_computed]
        samples = functools.partial(self._state.batches.samples, position.step)
        cause, reason, faulty, contested, unverified_steps, margin = audits.judge(owners, samples)
        position.contested_slot = contested
        correct = [owner.worker for owner in owners if owner.worker not in faulty]

        if cause is Cause.NO_MAJORITY:
            self._fault = Diverged(
                reason,
                hint="use at least three workers so that a majority can identify the faulty one; "
                "the run resumes from its latest verified state",
            )
        elif job.worker in faulty:
            if cause is Cause.SKIPPED:
                raise UsageError(
                    reason,
                    hint="do not catch the exception; reknit then replaces this worker and "
                    "recomputes the micro-batch on a different one",
                )
            quantity: Final = "data" if cause is Cause.DATA else "gradient"
            self._report(Mismatch(quantity, 0, 0, unverified_steps=unverified_steps), correct[0])
            if not unverified_steps:
                job.refuse(reason)
            self._fault = RefusedByJob(reason)
        if self._fault or unverified_steps:
            self._roll_back(Rollback(position.step - unverified_steps, reason))
        if faulty:
            return False
        if cause is Cause.CONTESTED:
            return True

        position.has_passed_audit = True
        position.margin = margin
        position.is_deterministic &= cause is not Cause.NONDETERMINISTIC
        audit.accepted_errors.update(attempt.error for attempt in audit.attempts)
        is_repeated = cause is Cause.KERNELS and self._has_reported_kernels
        if reason and job.worker == correct[0] and not is_repeated:
            self._has_reported_kernels = True
            context = job.context
            # The finding concerns the whole run, so it names no worker.
            job.announce(
                JobInexact, worker="", run=context.run, node=context.node, difference=reason
            )
        return True

    def _report(self, mismatch: Mismatch, observer: str) -> None:
        """Publish this worker's own mismatch, so that the event precedes its `WorkerCaughtUp`."""
        job = self._job
        job.announce(
            WorkerDiverged,
            node=job.context.node,
            generation=job.generation,
            step=self._state.position.step,
            observer=observer,
            **mismatch._asdict(),
        )

    # ----------------------------------------------------------------------------------- Rollbacks

    def resume_rollback(self, reports: Sequence[Report]) -> None:
        """Complete a rollback that a broken link has interrupted, if there is one."""
        for report in reports:
            if report.rollback and report.is_up_to_date:
                self._roll_back(report.rollback)
        if self.rollback:  # The peers have rolled back while this worker was evicted.
            self._leave_after(self.rollback)

    def check_missed_rollback(self) -> None:
        """Before a restore, restart if the peers have rolled back while this worker was evicted."""
        state = self._state
        if not state.trust.is_intact or not state.position.step:
            return
        stored = state.saving.rollbacks_before_takeover(state.generation)
        for missed in (self._membership.latest_rollback, *stored):
            if missed and missed.abandons(state.generation, state.position.step):
                state.saving.abandon_after(missed.good_step, missed.generation)
                self._leave_after(Rollback(missed.good_step, "the other workers have rolled back"))

    def _roll_back(self, rollback: Rollback) -> NoReturn:
        """Abandon the suspect saved states, and restart, because the script's loop cannot go back.

        If the ring breaks before all members know the decision, the next handshake repeats it.
        """
        self.rollback = rollback
        job = self._job
        job.announce(WorkerRolledBack, generation=job.generation, good_step=rollback.good_step)
        # No member restarts before all have got here, so none can restore a suspect state.
        job.set_phase("finish")
        self._state.saving.abandon_after(rollback.good_step, job.generation)
        self._wait_for_peers()
        self._leave_after(rollback)

    def _wait_for_peers(self) -> None:
        assert self._membership.links is not None
        self._membership.links.all_gather(bool, True)

    def _leave_after(self, rollback: Rollback) -> NoReturn:
        if isinstance(self._fault, RefusedByJob):
            self._job.refuse(rollback.reason)
        if self._fault:
            raise self._fault
        reason = f"returning to a state with at most {rollback.good_step} steps: {rollback.reason}"
        self._membership.leave_now(reason, restarts=True)
