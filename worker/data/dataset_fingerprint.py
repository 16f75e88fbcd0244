"""What this worker's dataset holds, for its terms: samples are fetched before the run begins, as many as time allows.

A sample that is another one at the second try is not reproducible: then nothing is told, and the first steps' audit
finds out why. Random numbers are as before afterwards.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import numpy as np

from reknit.events import Content
from reknit.sampling.dataset_content import FEW, TIERS, combine
from reknit.sampling.permutation import permute
from reknit.sampling.sample_order import slot_seed

from . import content_digest

SECONDS = 0.5
"""Processor time that a worker takes for it before it registers; one sample may take longer."""
AGAIN = 0.25
"""... one that is started again: its node's data were looked at, and it is waited for."""
LONGEST = 4.0
"""So many times as long it may last in all, where files are slow or the machine is busy."""
_CHUNK = 64


def take(
    dataset: Any,
    samples: int,
    seed: Callable[[int], None],  # seeds all random generators that a sample may depend on
    *,
    seconds: float = SECONDS,  # processor time that it may take
) -> Content:
    """Fetch samples and return what tells whether another worker's are the same."""

    def fetch(sample: int) -> int:
        try:
            return content_digest.digest(dataset[sample])
        except Exception as error:  # noqa: BLE001 - a broken sample is one here as there; the step that needs it says so
            return content_digest.digest(type(error).__name__)

    busy, end = time.thread_time() + seconds, time.monotonic() + LONGEST * seconds
    digests: list[tuple[int, int]] = []
    sums: dict[str, tuple[int, ...]] = {}
    sizes = sorted({*(size for size in TIERS if size < samples), samples})
    for begin in range(0, samples, _CHUNK):
        places = np.arange(begin, min(begin + _CHUNK, samples), dtype=np.uint64)
        for sample in map(int, permute(places, samples, 0, 0)):
            if len(digests) < FEW or len(digests) == begin:  # to seed for each one takes longer than to fetch it
                seed(slot_seed(0, sample, 0))
            digests.append((sample, fetch(sample)))
            if digests[-1][1] == 0 or (len(digests) == 1 and _differs(digests[0], seed, fetch)):
                return Content()
            if len(digests) == sizes[0]:
                sums[str(sizes.pop(0))] = combine(digests, samples)
            if time.thread_time() > busy or time.monotonic() > end:
                return _told(digests, sums)
    return _told(digests, sums)


def _differs(first: tuple[int, int], seed: Callable[[int], None], fetch: Callable[[int], int]) -> bool:
    """True if the sample is another one at the second try."""
    seed(slot_seed(0, first[0], 0))
    return fetch(first[0]) != first[1]


def _told(digests: list[tuple[int, int]], sums: dict[str, tuple[int, ...]]) -> Content:
    return Content(samples={str(sample): digest for sample, digest in digests[:FEW]}, sums=sums)
