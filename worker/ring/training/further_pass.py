"""Runs a complete step again with the current weights, as L-BFGS and SAM require."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from reknit._utils.errors import UsageError
from reknit.worker.ring.collective.means import ordered_means
from reknit.worker.ring.collective.step_agreement import SlotNote
from reknit.worker.ring.gradients.flat_buffer import FlatPacker

from .slot_lifecycle import unprocessed_slot_error
from .slot_notes import has_contributed
from .slot_runner import SlotRunner
from .step_api import Step


def further_pass(step: Step, slots: SlotRunner, flat: FlatPacker) -> Generator[Any]:
    """Yield a complete step's micro-batches again, and replace its gradients, loss and metrics.

    Only the script knows how many passes follow, and no worker can join in the middle of a
    step. Each worker therefore computes all slots itself and sums them in the canonical order,
    which is bitwise identical on all workers. A pass without any loss or gradient leaves the
    step's gradient in place.
    """
    if step.rounds > 1:
        raise UsageError(
            f"cannot iterate over step {step.index} again, because it accumulated "
            f"{step.rounds} rounds",
            hint=(
                "do not use accumulate with optimizers that evaluate a step several times, "
                "such as L-BFGS or SAM"
            ),
        )

    index = step.index
    used = slots.batches.schedule.used_slots(step.index)
    step.broken = False
    previous = [(parameter, parameter.grad) for parameter in flat.parameters_in_model_order]
    flat.commit_buffers()

    contributed = False
    # For each slot so far, whether the script has processed or explicitly skipped its micro-batch.
    were_processed: list[bool] = []
    try:
        for slot in range(used):
            slots.driver.set_phase("evaluate")
            recorder = yield from slots.lifecycle.run(
                step,
                index,
                slot,
                present=slots.lifecycle.yield_batch,
                on_return=were_processed.append,
            )
            contributed |= has_contributed(recorder, flat)
            # A pass that only inspects the micro-batches is harmless.
            if contributed and not all(were_processed):
                raise unprocessed_slot_error(index)
            slots.sums.add(index, recorder, SlotNote(slot), samples=slots.lifecycle.tracker.samples)
    except BaseException:
        slots.sums.discard()
        # If the script has left a pass that computed results, `Step.check_finished` must raise.
        step.broken = contributed or any(p.grad is not None for p in flat.parameters_in_model_order)
        flat.set_gradients(previous)
        raise
    finally:
        # An exception in the script arrives here as `GeneratorExit`, just like a `break`. The slot
        # and its samples are therefore kept for a failure report. After a complete pass,
        # `reset_failure_context` clears them below.
        slots.lifecycle.tracker.abandon_slot()

    summary, notes = slots.sums.apply_locally(index, used)
    metrics = [note.metrics for note in notes]
    nonfinite = [(note.slot, note.nonfinite) for note in notes if note.nonfinite]
    if contributed:
        step.set_result(summary, ordered_means(metrics), tuple(nonfinite))
    else:
        flat.set_gradients(previous)
        step.set_result(None, ordered_means(metrics), step.nonfinite)

    slots.lifecycle.tracker.reset_failure_context()
    slots.driver.set_phase("user")
    step.passes += 1
    slots.batches.seed_after_micro_batches(index, step.passes)
