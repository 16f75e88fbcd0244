"""What a dataset holds, in a few numbers: two workers see from them whether theirs differ, and in which samples; pure.

Each sample's digest is mixed with its number. Their exclusive or over all samples is one number; over all whose number
has bit 0 set another, and so on for each bit. Where two workers' numbers differ, the bits in which they do spell the
sample that differs, and for two samples, swapped ones say, both.
"""

from __future__ import annotations

from collections.abc import Iterable

import xxhash

from reknit.events import Content

FEW = 8  # samples that are told one by one
TIERS = (64, 1024, 16_384, 262_144, 4_194_304)
"""So many samples are told together, as far as a worker comes in the time that it has; and all, if it comes so far."""


def combine(digests: Iterable[tuple[int, int]], samples: int) -> tuple[int, ...]:
    """Return the numbers for (sample, digest) pairs."""
    sums = [0] * (1 + samples.bit_length())
    for sample, digest in digests:
        mixed = xxhash.xxh3_64_intdigest(f"{sample}/{digest}".encode())
        sums[0] ^= mixed
        for bit in range(sample.bit_length()):
            if sample >> bit & 1:
                sums[bit + 1] ^= mixed
    return tuple(sums)


def differing(ours: Content, theirs: Content) -> tuple[int, ...] | None:
    """Return samples that differ, as far as can be told; () if some do, but not which; None if none is known to."""
    known = sorted(ours.samples.keys() & theirs.samples.keys())
    found = tuple(int(n) for n in known if ours.samples[n] != theirs.samples[n])
    for size in sorted(ours.sums.keys() & theirs.sums.keys(), key=int, reverse=True):
        delta = [a ^ b for a, b in zip(ours.sums[size], theirs.sums[size], strict=True)]
        if any(delta):
            return _spelled(delta) or found
    return found or None


def _spelled(delta: list[int]) -> tuple[int, ...]:
    """The one or two samples that explain a difference; () if it takes more."""
    total, bits = delta[0], delta[1:]
    single = {value for value in bits if value not in (0, total)}
    if not single:
        return (sum(1 << bit for bit, value in enumerate(bits) if value),)
    one = min(single)
    if single - {one, total ^ one}:
        return ()
    both = (
        sum(1 << bit for bit, value in enumerate(bits) if value in (total, one)),
        sum(1 << bit for bit, value in enumerate(bits) if value in (total, total ^ one)),
    )
    return tuple(sorted(both))
