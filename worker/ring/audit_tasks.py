"""What this worker does for its step's audit (`ring.audit`): slots that it computes besides its own, and what it had.

Guarded by the exchange's condition, as everything there.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable

from reknit.events import Range
from reknit.worker.collective import redundant_computation
from reknit.worker.collective.redundant_computation import Try
from reknit.worker.collective.resend_result import Committed
from reknit.worker.collective.step_agreement import NEVER

from .shared_state import SharedState


class Auditing:
    """One worker's part.

    Attributes:
        on: slots of this run are audited: others take part, and micro-batches are reproducible as far as is known.
        began: first step of the worker that has computed for the shortest time: of all, where they began together.
        compared: newest step of which slots were compared, -1 for none.
        new: this worker's state came from a peer, and no slot of it was compared since.
        contested: slot of the step in flight on which workers differ, -1 for none.
        shared_errors: those of which the others know too: what they have to do with is in the data.
        affordable: another worker's slot of a step can be had without great effort.
        order: (epoch, digest of its order) of a step, if a sampler has drawn it.
    """

    def __init__(self, shared: SharedState) -> None:
        self.on = shared.context.verify_weights and not shared.context.alone
        self.new = False
        self.began = NEVER
        self.compared = self.contested = -1
        self.caught = ""  # the error that the script caught last, so that nothing came of a slot
        self.shared_errors: set[str] = set()
        self.order: Callable[[int], tuple[int, int] | None] = lambda _step: None
        self.affordable: Callable[[int], bool] = lambda _step: True
        self._order_agreed: object = None
        self._shared = shared
        self._had: dict[str, int] = {}  # who has slots -> since which step
        self._owners: tuple[Range, ...] = ()  # that this was made of
        self._step = -1
        self._tries: list[Try] = []

    def looks_at(self, step: int, slot: int) -> bool:
        """True if what this slot gives is to be told."""
        return step == self._shared.step and slot in self._needed()

    def wanted(self) -> int:
        """The next slot that is to be computed for the audit of the step in flight, -1 for none."""
        needed = self._needed()
        if needed:
            had = collections.Counter(one.slot for one in self.tries())
            return next((slot for slot, times in needed.items() if had[slot] < times), -1)
        return -1

    def note(self, step: int, one: Try) -> None:
        """This worker has computed a slot once."""
        if step == self._shared.step:
            self.tries()
            self._tries.append(one)

    def tries(self) -> list[Try]:
        """What this worker had of the slots in question, in the step in flight."""
        if self._step != self._shared.step:
            self._step, self._tries, self.contested = self._shared.step, [], -1
        return self._tries

    def told(self) -> tuple[Try, ...]:
        """What this worker says in the control piece; an epoch's order once in each ring."""
        shared, order = self._shared, self.order(self._shared.step)
        if order is None or not shared.own_slots() or self._order_agreed == (shared.generation, order[0]):
            return tuple(self.tries())
        return *self.tries(), Try(redundant_computation.ORDER, shared.worker, order[1], 0, new=self.new)

    def committed(self, step: int) -> None:
        """The ring agrees on a step, and with it on the order of its epoch."""
        order = self.order(step)
        self._order_agreed = order and (self._shared.generation, order[0])

    def forget(self) -> None:
        """What was computed, was computed with weights that are not the run's: others will come from a peer."""
        self._tries = []
        self.new = True

    def follow(self, of: Committed) -> None:
        """A step is committed (perhaps by others alone).

        Who has slots now and had none before is looked at more often; all who have slots see the same.
        """
        if not self._owners == of.owners == of.settled.owners:
            now = frozenset(r.worker for r in of.owners if r.end > r.first)
            if now - self._had.keys():
                self.began = of.step
            if {r.worker for r in of.settled.owners} - now:
                self.began = of.step + 1
            self._had, self._owners = {worker: self._had.get(worker, of.step) for worker in now}, of.owners
        if of.settled.audit.checked:
            self.compared = of.step
            self.new = self.new and not (self._step == of.step and self._tries)

    def compared_of(self, workers: Iterable[str], step: int) -> int:
        """Newest step before this one of which slots were compared, or in which none of these workers had any."""
        return max(self.compared, min(self._had.get(worker, step) for worker in workers) - 1)

    def _needed(self) -> dict[int, int]:
        """Slot -> how often this worker has to compute it, its own included."""
        shared, me = self._shared, self._shared.worker
        self.tries()
        if self.contested >= 0:  # also where nothing is audited: somebody has left a slot out
            return {self.contested: redundant_computation.TRIES} if shared.own_slots() else {}
        due = self.on and shared.step < shared.total and redundant_computation.due(shared.step, self.began)
        if not due or not self.affordable(shared.step):
            return {}
        needed: dict[int, int] = collections.Counter()
        for check in redundant_computation.checks(shared.step, shared.owners, shared.used(shared.step), self.began):
            for worker in (check.owner, check.checker):
                if worker == me:
                    needed[check.slot] += 1
        return needed
