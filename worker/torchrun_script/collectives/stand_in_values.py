"""Where no other process can be run for a collective: may a worker's own value stand for theirs?"""

from __future__ import annotations

import functools
import os
import signal
import sys

from reknit.core.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.script import training_dependency, value_snapshot
from reknit.worker.state.tracked import Tracked

from .collective_input_exchange import MOST_BYTES
from .each_rank import Nobody, Others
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


def is_gathered_for_a_log(given: Given) -> bool:
    """True for what torchmetrics gathers of an epoch's training, or a script of its predictions."""
    return given.call.startswith("all_gather") and sum(one.nbytes for one in given.tensors) <= MOST_BYTES


def goes_on_without(given: Given, others: Others) -> bool:
    """Rank 0 will not come to a collective, and what it does before is not known: True if our own values will do.

    Where its values are needed this process ends, and the run goes on from its newest state.
    """
    if given.call != "barrier" and not given.call.startswith("broadcast"):
        return False
    small = sum(one.nbytes for one in given.tensors) <= MOST_BYTES  # else it may live, and have other values
    if isinstance(others, Nobody):  # on the way to the others, whose variables are taken over there
        return small
    if given.call == "barrier":
        script_misuse.tell(given.where, f"{given.where}: rank 0 was lost before this barrier, and its work is left out")
    elif small:
        script_misuse.tell(
            given.where, f"{given.where}: rank 0 was lost before this broadcast; this worker starts anew"
        )
        os.kill(os.getpid(), signal.SIGKILL)
    return small
