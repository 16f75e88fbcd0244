"""Fingerprints the dataset, so that the membership service can reject workers with other data.

Before a worker registers with the job, it hashes as many samples as its time budget allows. If
loading the first sample twice gives different results, the fingerprint is empty. The nondeterminism
is then reported during the first training steps, in which two workers compute the same micro-batch
and compare the results.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any

from reknit.events import DatasetFingerprint
from reknit.job.sampling.dataset_content import CHECKSUM_SAMPLE_COUNTS, INDIVIDUAL_DIGESTS, combine
from reknit.job.sampling.permutation import shuffled
from reknit.job.sampling.sample_order import slot_seed
from reknit.worker.state.tensors import content_digest

CPU_BUDGET = 0.5
"""CPU seconds that a worker spends on the dataset fingerprint.

A single slow sample can exceed this.
"""
RESTART_CPU_BUDGET = 0.25
"""CPU seconds that a restarted worker spends on the dataset fingerprint.

Its node's data was already checked.
"""
WALL_TIME_FACTOR = 4.0
"""Wall time limit for the dataset fingerprint, as a multiple of its CPU time budget."""
_CHUNK = 64
"""The number of samples whose indices are computed together, and that share one seed."""
_SEED = 0
"""Seeds the order and the samples. Fingerprints are comparable only if they use the same value."""


def compute(
    dataset: Any, num_samples: int, set_seed: Callable[[int], None], *, seconds: float = CPU_BUDGET
) -> DatasetFingerprint:
    """Fetch samples in a fixed pseudorandom order, and return their digests.

    Args:
        dataset: A map-style dataset.
        num_samples: The length of the dataset.
        set_seed: Seeds all random generators that a sample may use.
        seconds: The CPU time budget.

    Returns:
        The fingerprint. It is empty if a sample cannot be hashed, or if the first sample is not
        deterministic.
    """

    def fetch_digest(index: int, *, reseed: bool) -> int:
        if reseed:
            set_seed(slot_seed(_SEED, step=index, slot=0))  # Each index has a distinct seed.
        try:
            return content_digest.digest(dataset[index])
        except Exception as error:  # noqa: BLE001
            # A bad sample fails on every worker, and the step that uses it reports the error.
            return content_digest.digest(type(error).__name__)

    cpu_deadline = time.thread_time() + seconds
    wall_deadline = time.monotonic() + WALL_TIME_FACTOR * seconds
    # Workers hash different numbers of samples in their time. Sums at fixed counts (tiers) make
    # their fingerprints comparable nevertheless.
    tier_sizes = {*CHECKSUM_SAMPLE_COUNTS, num_samples}
    digests: list[tuple[int, int]] = []
    sums: dict[str, tuple[int, ...]] = {}
    for position, index in enumerate(_shuffled_indices(num_samples)):
        # Seeding takes longer than fetching, so a chunk shares one seed. A sample whose digest is
        # reported individually is seeded separately, so that earlier samples do not affect it.
        reseed = position < INDIVIDUAL_DIGESTS or position % _CHUNK == 0
        digest = fetch_digest(index, reseed=reseed)
        if digest == content_digest.UNREADABLE:
            return DatasetFingerprint()
        if position == 0 and fetch_digest(index, reseed=True) != digest:
            return DatasetFingerprint()  # The dataset is not deterministic.

        digests.append((index, digest))
        if len(digests) in tier_sizes:
            sums[str(len(digests))] = combine(digests, num_samples)
        if time.thread_time() > cpu_deadline or time.monotonic() > wall_deadline:
            break

    return DatasetFingerprint(
        samples={str(index): digest for index, digest in digests[:INDIVIDUAL_DIGESTS]}, sums=sums
    )


def _shuffled_indices(num_samples: int) -> Iterator[int]:
    for start in range(0, num_samples, _CHUNK):
        end = min(start + _CHUNK, num_samples)
        yield from shuffled(start, end, num_samples, seed=_SEED, epoch=0).tolist()
