"""Compact dataset fingerprints, from which two workers can detect and locate differing samples.

Each sample's digest is hashed together with its index. The first checksum is the XOR of these
hashes over all samples. Checksum `b + 1` is the XOR over the samples whose index has bit `b` set.
As in a Hamming code, the checksums that differ between two workers identify the indices of up to
two differing samples.
"""

from __future__ import annotations

from collections.abc import Iterable

import xxhash

from reknit.events import DatasetFingerprint

# Number of samples whose digests are reported individually.
INDIVIDUAL_DIGESTS = 8
# The numbers of samples after which a worker reports dataset checksums, as far as its time budget
# allows.
CHECKSUM_SAMPLE_COUNTS = (64, 1024, 16_384, 262_144, 4_194_304)


def combine(digests: Iterable[tuple[int, int]], samples: int) -> tuple[int, ...]:
    """Combine per-sample hashes into a few checksums that allow differing samples to be located.

    `digests` holds `(sample index, hash)` pairs, and `samples` is the length of the dataset.
    """
    sums = [0] * (1 + samples.bit_length())
    for sample, digest in digests:
        mixed = xxhash.xxh3_64_intdigest(f"{sample}/{digest}".encode())
        sums[0] ^= mixed
        for bit in range(sample.bit_length()):
            if sample >> bit & 1:
                sums[bit + 1] ^= mixed
    return tuple(sums)


def is_same_data(ours: DatasetFingerprint, theirs: DatasetFingerprint) -> bool:
    """Return whether two fingerprints agree on all samples that both cover."""
    return find_differences(ours, theirs) is None


def find_differences(
    ours: DatasetFingerprint, theirs: DatasetFingerprint
) -> tuple[int, ...] | None:
    """Compare two workers' dataset fingerprints, and return the indices of the samples that differ.

    Returns `()` if the differing samples cannot be located, and None if no difference is found.
    Both are falsy, so use `is_same_data` to test for equality.
    """
    shared = sorted(ours.samples.keys() & theirs.samples.keys())
    differing = tuple(
        int(index) for index in shared if ours.samples[index] != theirs.samples[index]
    )
    for size in sorted(ours.sums.keys() & theirs.sums.keys(), key=int, reverse=True):
        delta = [a ^ b for a, b in zip(ours.sums[size], theirs.sums[size], strict=True)]
        if any(delta):
            return _locate(delta) or differing
    return differing or None


def _locate(delta: list[int]) -> tuple[int, ...]:
    """Return the one or two indices that explain a checksum difference, or `()` if more differ.

    For example, if sample 1 (binary 01) differs by `x` and sample 3 (binary 11) by `y`, `delta`
    starts with `[x ^ y, x ^ y, y]`. Bit 0 has the total, so both indices have that bit. Bit 1 has
    only `y`, so only one index has it. The XOR of the total and `y` gives `x`.
    """
    total = delta[0]
    bits = delta[1:]

    def index_with(*values: int) -> int:
        return sum(1 << bit for bit, value in enumerate(bits) if value in values)

    # These checksums include only one of two differing samples.
    partial = set(bits) - {0, total}
    if not partial:
        return (index_with(total),)
    first = min(partial)
    second = total ^ first
    if partial - {first, second}:
        return ()
    return tuple(sorted([index_with(total, first), index_with(total, second)]))
