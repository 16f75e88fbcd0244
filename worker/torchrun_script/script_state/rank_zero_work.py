"""Rank 0 evaluates or saves, the others wait at a barrier or a broadcast, and it dies: its stand-in does that work."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

from reknit.worker.process import script_misuse
from reknit.worker.torchrun_script.collectives.collective_input_exchange import MOST_BYTES
from reknit.worker.torchrun_script.collectives.each_rank import Nobody, Others
from reknit.worker.torchrun_script.collectives.process_group import Given
from reknit.worker.torchrun_script.ranks import Ranks


def until_done(others: Others, ranks: Ranks, place: str) -> Iterator[tuple[()]]:
    """Yield for the statements that `find_rank_zero_work` has marked; again if rank 0 is lost and we are it now."""
    while True:
        ranks.settle()
        yield ()
        if ranks.was_zero:
            others.give(0, 0, Given("barrier", (), place))
            others.done()
            return
        while 0 not in others.known(0) and not ranks.zero:
            others.wait()
        if 0 in others.known(0):
            return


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
