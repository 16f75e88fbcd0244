"""Decides the outcome of a step in which a script may have exited its training loop early."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from reknit.events import Range
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.collective.step_agreement import (
    StepDecision,
    StepRequests,
)

from .slot_reassignment import reassign_slots


def decide_step(
    requests: StepRequests,
    owners: Sequence[Range],
    slots: int,
    *,
    generation: int,
    ring: Sequence[str],
    up_to_date_workers: Collection[str],
    used: int | None = None,
    too_few: Callable[[Collection[str]], bool] = lambda _staying: False,
) -> StepDecision:
    """Decide like `step_agreement.decide`, but also handle early exits from the training loop.

    A worker whose script has exited the training loop contributes no gradients, so the step is not
    committed. If the script that has run the most steps has exited the loop, the run ends on all
    workers.

    A script that started later, for example on a replacement worker, may exit at a different step,
    because its untracked variables have different values. Such a script cannot end the run or
    continue it alone. If it exits the loop first, the remaining workers repeat the step without it.
    For example, a `break` in a script that has run since step 0 ends the run, but one in a script
    that has joined it at step 50 does not.

    Args:
        up_to_date_workers: The members that are up to date.
        used: The number of slots that contain samples, or None if all do.
        too_few: Returns whether the given members are on too few nodes to continue.
    """
    if not requests.left_loop:
        return step_agreement.decide(
            requests,
            owners,
            slots,
            generation=generation,
            ring=ring,
            up_to_date_workers=up_to_date_workers,
            used=used,
            too_few=too_few,
        )

    with_state = set(up_to_date_workers) | {owner.worker for owner in owners}
    staying = with_state.intersection(ring) - requests.left_loop - requests.leaving
    # `left_since` is the earliest step at which one of the exited scripts entered its loop, and
    # `runs_since` is the same for the scripts that are still in the loop.
    has_oldest_script_left = requests.left_since <= requests.runs_since
    ends_run = has_oldest_script_left or not staying
    next_owners: tuple[Range, ...] = ()
    if not ends_run:
        next_owners, _ = reassign_slots(owners, ring, staying, slots)

    return StepDecision(
        owners=next_owners,
        leaving=requests.leaving,
        ledger_stored=requests.ledger_stored,
        chain=requests.chain,
        weights_digest=requests.weights_digest,
        optimizer_digest=requests.optimizer_digest,
        left_loop=requests.left_loop,
        ends_run=ends_run,
    )
