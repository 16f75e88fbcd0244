"""Computes a fingerprint of the dataset, so that the membership service can reject workers that have different data.

Before a worker registers with the job, it hashes as many samples as its time budget allows. If
loading the first sample twice gives different results, the fingerprint is empty. The nondeterminism
is then reported during the first training steps, in which two workers compute the same micro-batch
and compare the results.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from reknit.events import Content
from reknit.job.sampling.dataset_content import FEW, TIERS, combine
from reknit.job.sampling.permutation import shuffled
from reknit.job.sampling.sample_order import slot_seed
from reknit.worker.state.tensors import content_digest

SECONDS = 0.5
"""CPU seconds that a worker spends on the dataset fingerprint.

A single slow sample can exceed this.
"""
AGAIN = 0.25
"""CPU seconds that a restarted worker spends on the dataset fingerprint.

Its node's data was already checked.
"""
WALL_TIME_FACTOR = 4.0
"""Wall time limit for the dataset fingerprint, as a multiple of its CPU time budget."""
_CHUNK = 64


def compute(
    dataset: Any,
    samples: int,
    seed: Callable[[int], None],  # Seeds all random generators that a sample may use.
    *,
    seconds: float = SECONDS,  # CPU time budget.
) -> Content:
    """Fetch samples in a fixed pseudorandom order, and return their digests for comparison with other workers."""

    def fetch(sample: int) -> int:
        try:
            return content_digest.digest(dataset[sample])
        except Exception as error:  # noqa: BLE001 - a bad sample fails on every worker; its step reports the error
            return content_digest.digest(type(error).__name__)

    busy = time.thread_time() + seconds
    end = time.monotonic() + WALL_TIME_FACTOR * seconds
    digests: list[tuple[int, int]] = []
    sums: dict[str, tuple[int, ...]] = {}
    sizes = sorted({*(size for size in TIERS if size < samples), samples})
    for begin in range(0, samples, _CHUNK):
        for sample in shuffled(begin, min(begin + _CHUNK, samples), samples, 0, 0).tolist():
            # Seeding for every sample would take longer than fetching it.
            if len(digests) < FEW or len(digests) == begin:
                seed(slot_seed(0, sample, 0))
            digests.append((sample, fetch(sample)))
            if digests[-1][1] == 0 or (
                len(digests) == 1 and _is_nondeterministic(digests[0], seed, fetch)
            ):
                return Content()
            if len(digests) == sizes[0]:
                sums[str(sizes.pop(0))] = combine(digests, samples)
            if time.thread_time() > busy or time.monotonic() > end:
                return _fingerprint(digests, sums)
    return _fingerprint(digests, sums)


def _is_nondeterministic(
    first: tuple[int, int], seed: Callable[[int], None], fetch: Callable[[int], int]
) -> bool:
    """Return whether the sample has a different digest when it is fetched a second time."""
    seed(slot_seed(0, first[0], 0))
    return fetch(first[0]) != first[1]


def _fingerprint(digests: list[tuple[int, int]], sums: dict[str, tuple[int, ...]]) -> Content:
    return Content(samples={str(sample): digest for sample, digest in digests[:FEW]}, sums=sums)
