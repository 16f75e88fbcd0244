"""Rank 0 evaluates or saves, the others wait at a barrier or a broadcast, and it dies: its stand-in does that work."""

from __future__ import annotations

from collections.abc import Iterator
from types import FrameType

import torch

from reknit.worker.state.tracked import Tracked
from reknit.worker.torchrun_script.collectives.collective_input_exchange import MOST_BYTES
from reknit.worker.torchrun_script.collectives.each_rank import Others
from reknit.worker.torchrun_script.collectives.process_group import Given
from reknit.worker.torchrun_script.ranks import Ranks
from reknit.worker.torchrun_script.script_state import script_variables
from reknit.worker.torchrun_script.side_effects_only_round import without_trace

from .zero_variables import ZeroVariables


def make_objects(ranks: Ranks, tracked: Tracked, frame: FrameType) -> dict[str, object]:
    """Make here what rank 0 has made before training; returns the marks of the variables that this has changed."""
    before = script_variables.marks(frame)
    with without_trace(tracked):
        for one in ranks.objects:
            one.take()
    return {path: mark for path, mark in script_variables.marks(frame).items() if before.get(path) != mark}


def until_done(
    others: Others, ranks: Ranks, place: str, variables: ZeroVariables, frame: FrameType
) -> Iterator[tuple[()]]:
    """Yield for the statements that `find_rank_zero_work` has marked; again if rank 0 is lost and we are it now.

    What it has changed there comes with its word that it is done: it may die before its next gradient.
    """
    left_to = ranks.left_to
    while True:
        ranks.settle()
        with ranks.held():
            yield ()
        if ranks.was_zero:
            data = bytearray(variables.export_ahead(frame, MOST_BYTES))
            others.give(0, 0, Given("barrier", (torch.frombuffer(data, dtype=torch.uint8),), place))
            others.done()
            ranks.left_to = left_to  # only this was done again
            return
        while 0 not in others.known(0) and not ranks.zero:
            others.wait()
        if (done := others.known(0).get(0)) is not None:
            ranks.left_to = ""
            variables.hear_ahead(done.tensors[0].numpy().tobytes(), frame)
            return
