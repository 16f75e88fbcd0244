"""Runs a ring worker's micro-batches on the training thread.

A *slot* is the index of a micro-batch within its step, and ``index`` is the ring's step number.
``StepLoop`` decides which slots to run.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Generator, Sequence
from functools import partial
from typing import Any

from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.step_timeline import StepTimeline

from .hooks import StepHook
from .layout_follower import LayoutFollower
from .pending_sums import PendingSums
from .slot_audit import SlotAudit
from .slot_lifecycle import SlotLifecycle, unprocessed_slot_error
from .slot_notes import SlotNotes
from .step_api import Step


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class SlotRunner:
    """Yields micro-batches to the script, and passes the sums of their gradients to the ring.

    `SlotLifecycle.run` runs each slot. There are two kinds of slots:

    * `compute` adds the gradients to this worker's sums, which `submit_sums` later passes on.
    * `compute_redundantly` only reports digests, and discards the gradients. Such a slot is not
      part of this worker's assignment, so it runs without `hooks`.

    Attributes:
        driver: The interface to the ring thread, which runs the all-reduce.
        batches: Provides the micro-batches and their schedule.
        lifecycle: Fetches and yields a micro-batch, and returns a *recorder* with its losses.
        sums: Holds the sums of the gradients until they are submitted.
        notes: Creates each slot's *note*, which describes the slot's results to the peers.
        audit: Reports the digests of the slots that are compared between workers.
        layout: Informs the ring when the set of trained parameters changes.
        timeline: Records when each slot was fetched and computed.
        hooks: Called before and after the script computes an assigned slot.
    """

    driver: RingDriver
    batches: Batches
    lifecycle: SlotLifecycle
    sums: PendingSums
    notes: SlotNotes
    audit: SlotAudit
    layout: LayoutFollower
    timeline: StepTimeline
    hooks: Sequence[StepHook]

    @property
    def downloads(self) -> Downloads:
        """The copies from the device that `submit_sums` waits for."""
        return self.sums.downloads

    def compute(self, step: Step, index: int, slot: int, *, is_reassigned: bool) -> Generator[Any]:
        """Compute one micro-batch, and add its gradient to this worker's sums.

        ``is_reassigned`` is whether this worker has taken over the slot from a failed worker.
        """
        started = time.monotonic()
        recorder = yield from self.lifecycle.run(
            step,
            index,
            slot,
            present=partial(self._yield_with_hooks, index, slot),
            on_return=partial(self._on_script_returned, index),
        )

        # The next calls read the slot's gradients, so they precede `sums.add`, which consumes them.
        self.audit.on_computed(index, slot, recorder)
        note = self.notes.create(index, slot, recorder)
        self.sums.add(index, recorder, note, samples=self.lifecycle.tracker.samples)
        self.lifecycle.tracker.leave_slot()

        seconds = time.monotonic() - started
        self.sums.record_duration(seconds)
        if is_reassigned:
            trace = self.driver.state.trace
            self.driver.sink.span(
                "step.recompute", started, started + seconds, trace, step=index, slot=slot
            )

    def compute_redundantly(self, step: Step, index: int, slot: int) -> Generator[Any]:
        """Compute a micro-batch only to compare its digests and detect silent data corruption."""

        def present(batch: Any) -> Generator[Any]:
            self.timeline.on_fetched(slot)
            yield from self.lifecycle.yield_batch(batch)

        recorder = yield from self.lifecycle.run(
            step, index, slot, present=present, on_return=partial(self._on_script_returned, index)
        )
        self.audit.on_computed_redundantly(index, slot, recorder)
        self.lifecycle.drop_gradients_and_leave()

    def submit_sums(self, *, digest_follows: bool = False) -> None:
        """Wait for the device, and pass the computed sums and their notes to the ring thread.

        Args:
            digest_follows: Whether the caller reports the digest of the weights next. That report
                wakes the ring thread, so small sums need no separate wakeup.
        """
        self.sums.submit(digest_follows=digest_follows)

    def submit_empty(self, index: int, slot: int) -> None:
        """Pass a slot to the ring thread without computing it."""
        self.sums.submit_empty(index, slot)

    def _yield_with_hooks(self, index: int, slot: int, batch: Any) -> Generator[Any]:
        """Yield a micro-batch between the calls of the hooks."""
        self.layout.follow(index)
        self.timeline.on_fetched(slot)
        for hook in self.hooks:
            hook.before_slot(index)

        try:
            yield from self.lifecycle.yield_batch(batch)
        except GeneratorExit:  # The script gets this slot again if it iterates over the step again.
            self.driver.handle_event(ev.SlotAbandoned(slot))
            raise

        for hook in self.hooks:
            hook.after_slot()

    def _on_script_returned(self, index: int, is_processed: bool) -> None:
        """Reject a slot that the script has ignored, or else record the end of its computation."""
        if not is_processed:
            raise unprocessed_slot_error(index)
        self.timeline.on_computed()
