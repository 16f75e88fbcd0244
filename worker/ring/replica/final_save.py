"""Writes the checkpoint of a ring's final state, once all members have compared that state."""

from __future__ import annotations

from collections.abc import Sequence

from reknit.worker.ring.agreement import Report

from .local_state import LocalState


def save_final_state(state: LocalState, reports: Sequence[Report]) -> str | None:
    """Write the checkpoint together, and return why it is not saved, if it is not.

    If a writer fails, the next ring starts again.
    """
    position = state.position
    membership = state.membership
    saving = state.saving
    links = membership.check()
    state.job.set_phase("finish")
    if links.rank == 0:
        state.ledger.flush()

    error = None
    if all(report.saved_steps < position.step for report in reports):
        # After a `break`, only the workers that ran it may write. The scripts of the other workers
        # have started a further step, and may have changed their values.
        ended = [report for report in reports if report.worker in position.ended_by] or reports
        equal = [report for report in ended if report.digests == ended[0].digests]
        equal.sort(key=lambda report: not report.can_write_base)
        # The grace period of a leaving writer could end before the checkpoint is committed.
        staying = [report for report in equal if not report.is_leaving]
        error = saving.save_final(
            position.step,
            position.chain,
            links.world.generation,
            [report.worker for report in staying or equal],
            # The save must notice a failed writer through the links, because no further generation
            # aborts them if a planned one is already known.
            links.check,
            can_retry=membership.ends_with_main and not position.is_interrupted,
        )
    if links.rank == 0:
        state.ledger.wait_until_stored(membership)

    outcomes = links.all_gather(tuple[int, str | None], (saving.saved_steps, error))
    if any(saved >= position.step for saved, _ in outcomes):
        return None
    return next((error for _, error in outcomes if error), None)
