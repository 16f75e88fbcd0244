"""Gives a reference loop the samples and the seeds that ring mode uses."""

from __future__ import annotations

from reknit.job.sampling.sample_order import IndexedSchedule, slot_seed


def micro_batches_of(
    step: int, *, samples: int, micro_batch: int, slots: int, epochs: int, seed: int
) -> list[tuple[list[int], int]]:
    """Return the sample indices and the random seed of each micro-batch of a step."""
    schedule = IndexedSchedule(samples, micro_batch, slots, epochs, seed)
    return [
        (schedule.slot_samples(step, slot).tolist(), slot_seed(seed, step, slot))
        for slot in range(slots)
    ]
