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


def compute(
    dataset: Any, samples: int, seed: Callable[[int], None], *, seconds: float = CPU_BUDGET
) -> DatasetFingerprint:
    """Fetch samples in a fixed pseudorandom order, and return their digests.

    Args:
        dataset: A map-style dataset.
        samples: The length of the dataset.
        seed: Seeds all random generators that a sample may use.
        seconds: The CPU time budget.
    """

    def fetch_digest(sample: int, *, reseed: bool) -> int:
        if reseed:
            seed(slot_seed(0, sample, 0))
        try:
            return content_digest.digest(dataset[sample])
        except Exception as error:  # noqa: BLE001
            # A bad sample fails on every worker, and the step that uses it reports the error.
            return content_digest.digest(type(error).__name__)

    cpu_deadline = time.thread_time() + seconds
    wall_deadline = time.monotonic() + WALL_TIME_FACTOR * seconds
    # Workers hash different numbers of samples in their time. Sums at fixed counts (tiers) make
    # their fingerprints comparable nevertheless.
    tier_sizes = {*CHECKSUM_SAMPLE_COUNTS, samples}
    digests: list[tuple[int, int]] = []
    sums: dict[str, tuple[int, ...]] = {}
    for position, sample in enumerate(_shuffled_indices(samples)):
        # Seeding for every sample would take longer than fetching it.
        digest = fetch_digest(
            sample, reseed=position < INDIVIDUAL_DIGESTS or position % _CHUNK == 0
        )
        if digest == 0:
            return DatasetFingerprint()  # The sample cannot be hashed.
        if position == 0 and fetch_digest(sample, reseed=True) != digest:
            return DatasetFingerprint()  # The dataset is not deterministic.

        digests.append((sample, digest))
        if len(digests) in tier_sizes:
            sums[str(len(digests))] = combine(digests, samples)
        if time.thread_time() > cpu_deadline or time.monotonic() > wall_deadline:
            break

    return DatasetFingerprint(
        samples={str(sample): digest for sample, digest in digests[:INDIVIDUAL_DIGESTS]}, sums=sums
    )


def _shuffled_indices(samples: int) -> Iterator[int]:
    for start in range(0, samples, _CHUNK):
        end = min(start + _CHUNK, samples)
        yield from shuffled(start, end, samples, 0, 0).tolist()
