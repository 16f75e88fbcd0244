"""Decides whether rounding explains why two computations differ. This module is pure.

Nondeterministic kernels make digests useless, so such a computation is described by its
*projection*: a few fixed random sums of its result. The distance between two projections estimates
that between the results, with an error of about a tenth.
"""

from __future__ import annotations

import itertools
import math
import statistics
import struct
from collections.abc import Sequence

# A prime, so that one column of a matrix is spread over all of the sums.
SUMS = 61
PROJECTION = struct.Struct(f"<{SUMS}f")

MARGIN = 0.05
"""The relative difference up to which rounding is assumed without a further computation."""

SPREAD_FACTOR = 3
"""Rounding also explains a difference of this many times the spread of repeated computations."""


def distance(first: bytes, second: bytes) -> float:
    """Return the Euclidean distance between two projections."""
    return math.dist(PROJECTION.unpack(first), PROJECTION.unpack(second))


def size(projections: Sequence[bytes]) -> float:
    """Return the typical Euclidean norm, which one faulty result among several cannot change."""
    return statistics.median_high(math.hypot(*PROJECTION.unpack(one)) for one in projections)


def spread(projections: Sequence[bytes]) -> float:
    """Return the largest distance between two of the projections."""
    pairs = itertools.combinations(projections, 2)
    return max(itertools.starmap(distance, pairs), default=0.0)
