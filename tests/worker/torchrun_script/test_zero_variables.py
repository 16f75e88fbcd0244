"""What process 0 alone knows, with the other workers."""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any

import pytest

from reknit.worker.torchrun_script.rank_zero.zero_variables import ZeroVariables, merged
from reknit.worker.torchrun_script.script_state import script_variables


def running(best: float, steps: int, kept: list[int]) -> FrameType:
    """A function of the user's that has these variables."""
    return sys._getframe(0)


def names(told: dict[str, Any]) -> set[str]:
    """Those of its variables that are in there."""
    return {path.rpartition(".")[2] for path in told if path.startswith("running()")}


def test_the_best_so_far_is_with_whoever_stands_in() -> None:
    began = running(best=0.0, steps=0, kept=[])
    first = script_variables.marks(began)
    zero = ZeroVariables(first)
    told = zero.export(None, running(best=0.9, steps=5, kept=[1, 2]))
    here = running(best=0.0, steps=5, kept=[])
    other = ZeroVariables(first)
    other.hear(told, None, here)
    assert names(other.kept) == {"best", "kept"}
    assert names(zero.export(None, running(best=0.9, steps=6, kept=[1, 2]))) == {"steps"}


@pytest.mark.parametrize(
    ("base", "theirs", "ours", "both"),
    [
        (0.0, 0.9, 0.0, 0.9),
        (1.5, 1.4, 7.5, 7.5),
        (
            {"step": 5, "best": 0},
            {"step": 5, "best": 9, "at": 3},
            {"step": 8, "best": 0},
            {"step": 8, "best": 9, "at": 3},
        ),
        ([1.0, 2.0], [1.1, 2.1], [1.0, 2.0, 3.0], [1.1, 2.1, 3.0]),
        ([5, 0.0], [5, 0.9], [8, 0.0], [8, 0.9]),
        ([1.0, 2.0], [1.1, 2.1], [], []),
    ],
)
def test_what_has_changed_here_since_process_0_told_is_not_lost(base: Any, theirs: Any, ours: Any, both: Any) -> None:
    assert merged(base, theirs, ours) == both
