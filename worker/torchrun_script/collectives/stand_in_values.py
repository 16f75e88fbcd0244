"""Where no other process can be run for a collective: may a worker's own value stand for theirs?"""

from __future__ import annotations

import functools
import sys

from reknit.core.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.script import training_dependency, value_snapshot
from reknit.worker.state.tracked import Tracked

from .process_group import Given

_SMALL = 64
"""Numbers that are taken for ones to be logged."""
_OF_TRAINING = (
    "of training a worker has some of the micro-batches only. Good for a log, but not exactly what torchrun shows"
)


def is_state(given: Given, tracked: Tracked) -> bool:
    """True for parameters and buffers, which all processes have alike behind a step; a single float may be a meter."""
    if not given.places or any(one.numel() == 1 and one.is_floating_point() for one in given.tensors):
        return False
    return set(given.places) <= {value_snapshot.place(one.tensor) for one in tracked.places() if one.tensor is not None}


@functools.cache
def for_a_log(where: str, what: str, key: str = "") -> None:
    """Say once that a sum is not exactly what torchrun shows.

    Raises:
        UsageError: it is not only shown, the training goes by it.
    """
    if training_dependency.depends_on(sys._getframe()):  # noqa: SLF001 - the script's own frames are around this one
        raise UsageError(
            f"{where}: {what}, and the training goes by it later (a learning rate, an early end): {_OF_TRAINING}",
            hint="let it go by a loss that a function measures with a loader of its own, or start the script with "
            "`reknit run --restart`",
        )
    script_misuse.tell(f"sums up {key or where}", f"{where}: {what}: {_OF_TRAINING}")


def is_for_a_log(given: Given) -> bool:
    """True for a sum of a few numbers."""
    return given.call.startswith(("all_reduce(", "reduce(")) and sum(one.numel() for one in given.tensors) <= _SMALL
