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
from reknit.worker.ring.gradients.overlap import BackwardOverlap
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
      part of this worker's assignment, so it runs without `hooks` and `overlap`.

    Attributes:
        driver: The interface to the ring thread, which runs the all-reduce.
        batches: Provides the size of the current micro-batch.
        lifecycle: Fetches and yields a micro-batch, and returns a *recorder* with its losses.
        sums: Holds the sums of the gradients until they are submitted.
        notes: Creates each slot's *note*, which describes the slot's results to the peers.
        audit: Reports the digests of the slots that are compared between workers.
        layout: Informs the ring when the set of trained parameters changes.
        overlap: Sends gradients during the backward pass of this worker's last slot in a step.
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
    overlap: BackwardOverlap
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
            present=partial(self._yield_with_overlap, index, slot),
            on_return=partial(self._on_script_returned, index),
        )

        # The next calls read the slot's gradients, so they precede `sums.add`, which consumes them.
        self.audit.on_computed(index, slot, recorder)
        note = self.notes.create(index, slot, recorder)
        # `overlap` assumes that the loss has the weight of a full micro-batch.
        needs_scaling = recorder.scale != self.batches.schedule.micro_batch
        # `copied` identifies the gradients that the backward pass has already written to `buffer`.
        buffer, copied = self.overlap.end(scaled=needs_scaling)
        self.sums.add(
            index,
            recorder,
            note,
            samples=self.lifecycle.tracker.samples,
            buffer=buffer,
            copied=copied,
        )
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
        had_sums = not self.sums.is_empty
        self.sums.submit(digest_follows=digest_follows)
        # During a slot, the sums contain only earlier slots. The gradient that `overlap` tracks is
        # then still incomplete.
        if had_sums and self.lifecycle.tracker.current is None:
            self.overlap.submitted()

    def submit_empty(self, index: int, slot: int) -> None:
        """Pass a slot to the ring thread without computing it."""
        self.sums.submit_empty(index, slot)

    def close(self) -> None:
        """Stop overlapping the backward pass with the all-reduce."""
        self.overlap.close()

    def _yield_with_overlap(self, index: int, slot: int, batch: Any) -> Generator[Any]:
        """Yield a micro-batch, whose backward pass may overlap with the all-reduce."""
        self.layout.follow(index)
        # A free slot is one that this worker has yet to start in this step.
        is_last = self.overlap.enabled and not self.driver.has_free_slot()
        if is_last:  # The all-reduce may start during this slot, and needs the earlier sums first.
            self.submit_sums()
        self.overlap.start(
            index, slot, full=self.batches.size == self.batches.schedule.micro_batch, last=is_last
        )
        self.timeline.on_fetched(slot)
        for hook in self.hooks:
            hook.before_slot(index)

        try:
            yield from self.lifecycle.yield_batch(batch)
        except GeneratorExit:  # The script gets this slot again if it iterates over the step again.
            self.overlap.cancel()
            self.driver.handle_event(ev.SlotAbandoned(slot))
            raise

        for hook in self.hooks:
            hook.after_slot()

    def _on_script_returned(self, index: int, is_processed: bool) -> None:
        """Reject a slot that the script has ignored, or else record the end of its computation."""
        if not is_processed:
            raise unprocessed_slot_error(index)
        self.timeline.on_computed()
