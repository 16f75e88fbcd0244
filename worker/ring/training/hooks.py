"""The hook interface of the training step loop, and two hooks that publish events."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from reknit.events import OrderDrawn, SlotNotFinite, StepNotFinite

if TYPE_CHECKING:
    import torch

    from reknit.worker.ring.collective.step_agreement import Committed
    from reknit.worker.ring.data.batches import Batches
    from reknit.worker.ring.gradients.flat_buffer import StepSummary
    from reknit.worker.ring.protocol.tasks import Result
    from reknit.worker.ring.runtime.driver import RingDriver
    from reknit.worker.ring.runtime.ledger_queue import LedgerQueue

    from .step_api import Step

_NONFINITE_EVENT_INTERVAL = 1.0
"""The minimum time in seconds between two events while consecutive steps are not finite."""


class StepHook:
    """Base class of the observers of the step loop.

    The training thread calls the methods in this order.
    """

    def before_step(self, step: int, /) -> None:
        """Called before ``ring.steps`` yields a step to the training script."""

    def before_micro_batches(self, step: int, /) -> None:
        """Called when the training script starts to iterate over the micro-batches of a step."""

    def before_slot(self, step: int, /) -> None:
        """Called before the script receives a micro-batch that is assigned to this worker."""

    def after_backward(self, step: int, scaler: torch.amp.GradScaler | None, /) -> None:
        """Called at the end of ``Step.backward``."""

    def after_slot(self) -> None:
        """Called when the script has finished a micro-batch that is assigned to this worker."""

    def before_apply(self, step: int, result: Result, /) -> None:
        """Called before each all-reduce result is written to ``.grad``."""

    def after_apply(self, committed: Committed, summary: StepSummary, /) -> None:
        """Called after each all-reduce result has been written to ``.grad``."""

    def after_micro_batches(self, step: Step, summary: StepSummary, /) -> None:
        """Called when the step is complete, before the script steps its optimizer."""

    def after_step(self, step: int, /) -> None:
        """Called when the script requests the next step."""

    def close(self) -> None:
        """Called when the session ends."""


class NonFiniteReporter(StepHook):
    """Publishes the IDs of samples that caused NaN or Inf.

    Only the first active worker does so, at a limited rate.
    """

    def __init__(self, driver: RingDriver) -> None:
        self._driver = driver
        self._unreported_steps = 0
        self._published_at = float("-inf")

    def after_apply(self, committed: Committed, summary: StepSummary) -> None:
        """Publish ``StepNotFinite`` if a micro-batch had a NaN or Inf loss or gradient."""
        if not committed.decision.nonfinite:
            self._published_at = float("-inf")
            self._unreported_steps = 0
            return

        self._unreported_steps += 1
        if committed.owners[0].worker != self._driver.worker:
            return
        now = time.monotonic()
        if now - self._published_at < _NONFINITE_EVENT_INTERVAL:
            return

        owners = {
            slot: owned.worker
            for owned in committed.owners
            for slot in range(owned.first, owned.end)
        }
        slots = tuple(
            SlotNotFinite(slot=slot, worker=owners.get(slot, ""), samples=samples)
            for slot, samples in committed.decision.nonfinite
        )
        self._driver.sink.post(
            StepNotFinite(
                run=self._driver.context.run,
                step=committed.step,
                generation=committed.generation,
                slots=slots,
                loss=summary.loss,
                steps=self._unreported_steps,
            )
        )
        self._published_at = now
        self._unreported_steps = 0


class SampleOrderReporter(StepHook):
    """Records a digest of the order that a custom sampler draws for each epoch in the ledger."""

    def __init__(self, driver: RingDriver, batches: Batches, ledger: LedgerQueue) -> None:
        self._driver = driver
        self._batches = batches
        self._ledger = ledger
        self._reported: tuple[int, int] | None = None  # The latest epoch and its digest.

    def before_step(self, step: int) -> None:
        """Attach the sample order to the step's ledger record, unless it is already recorded."""
        drawn = self._batches.epoch_order(step)
        epoch = self._batches.schedule.epoch_of(step)
        if drawn is None or (epoch, drawn.digest) == self._reported:
            return

        self._reported = epoch, drawn.digest
        event = OrderDrawn(
            run=self._driver.context.run,
            epoch=epoch,
            worker=self._driver.worker,
            digest=drawn.digest,
            batches=len(drawn.batches),
            samples=drawn.samples,
            distinct=drawn.distinct,
        )
        self._ledger.add_order(step, event)
