"""Describes a script's steps, so that the autoscaler can compare its speed across world sizes."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Sequence

from reknit.events import Workload

from . import skipping


def of_loops(loops: Sequence[tuple[object, int | None]], world_size: int) -> Workload:
    """Return the workload of nested loops.

    The autoscaler compares the work per second only within one job, so the unit of ``step_work``
    is arbitrary, but must not depend on the world size. It is one pass over the innermost iterable
    if that has a length, one step for ``itertools.count``, and one batch for a stream.

    Args:
        loops: For each open loop, outermost first, its iterable and the number of iterations after
            the current one, or ``None`` if that is unknown. There must be at least one loop.
        world_size: The current number of ranks.
    """
    innermost, _ = loops[-1]
    if length := _length(innermost):
        # With more ranks, a loader has fewer batches, but a range of steps keeps its length.
        step_work = 1 / length
    elif isinstance(innermost, itertools.count):
        step_work = 1.0
    else:
        step_work = world_size  # Each rank takes one batch from a stream.
    return Workload(step_work, _remaining_steps(loops))


def _remaining_steps(loops: Sequence[tuple[object, int | None]]) -> int | None:
    """Return the steps until the outermost loop ends, or ``None`` if a length is unknown.

    This assumes that each iteration runs one inner loop of constant length. For example, 3 more
    epochs of 1000 batches, and 500 more batches in this epoch, are 3 * 1000 + 500 steps.
    """
    steps = 0
    for iterable, remaining in loops:
        length = _length(iterable)
        if length is None or remaining is None:
            return None
        steps = steps * length + remaining
    return steps


def _length(iterable: object) -> int | None:
    length = skipping.length(iterable)
    # An endless loop iterates over `range(sys.maxsize)`.
    return None if length == sys.maxsize else length
