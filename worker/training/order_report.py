"""Tells the log once an epoch which order a sampler has drawn: else nobody could say afterwards what its steps held."""

from __future__ import annotations

from reknit.events import OrderDrawn
from reknit.worker.data.batches import Batches
from reknit.worker.ring.driver import RingDriver
from reknit.worker.ring.ledger_queue import LedgerQueue


class Orders:
    """One worker's part."""

    def __init__(self, shared: RingDriver, batches: Batches) -> None:
        self._shared, self._batches = shared, batches
        self._told = (-1, 0)

    def begin(self, step: int, ledger: LedgerQueue) -> None:
        """A step begins; a new order goes to the log with the step's record."""
        drawn = self._batches.drawn(step)
        epoch = self._batches.course.epoch_of(step)
        if drawn is None or (epoch, drawn.digest) == self._told:
            return
        self._told = epoch, drawn.digest
        ledger.add_order(
            step,
            OrderDrawn(
                run=self._shared.context.run,
                epoch=epoch,
                worker=self._shared.worker,
                digest=drawn.digest,
                batches=len(drawn.batches),
                samples=drawn.samples,
                distinct=drawn.distinct,
            ),
        )
