"""Scripts that leave the loop before its last step: whether that ends the run, and after which step. Pure.

A script that breaks out of its loop computes nothing of the next step, so the ring goes once round with nothing in its
slots, and that step is committed nowhere. What the control piece has gathered on the way decides:

* The loop ends for everybody if the script that has gone through the most steps has left it. All that began together
  have counted the same, so all of them leave here; one that came later (a replaced worker) may know less than they do:
  what it keeps in plain variables began anew. It does not go on alone, and it ends nobody else's training.
* Else the step is done once more, without those that left.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from reknit.events import Range
from reknit.worker.collective import step_agreement
from reknit.worker.collective.step_agreement import Settled, StepRequests

from .recovery_decision import heal


def settle(
    wishes: StepRequests,
    owners: Sequence[Range],
    slots: int,
    *,
    generation: int,
    ring: Sequence[str],
    current: Collection[str],
    used: int | None = None,
    short: Callable[[Collection[str]], bool] = lambda _staying: False,
) -> Settled:
    """Decide as `control.settle`, whose arguments it takes, but also where scripts have left the loop."""
    if not wishes.away:
        return step_agreement.settle(
            wishes, owners, slots, generation=generation, ring=ring, current=current, used=used, short=short
        )
    gone = wishes.away | wishes.leaving
    staying = [w for w in ring if w not in gone and (w in current or any(r.worker == w for r in owners))]
    over = wishes.left_since <= wishes.runs_since or not staying
    return Settled(
        owners=() if over else heal(owners, ring, staying, slots)[0],
        leaving=wishes.leaving,
        ledger=wishes.ledger,
        chain=wishes.chain,
        weights=wishes.weights,
        state=wishes.state,
        away=wishes.away,
        over=over,
    )
