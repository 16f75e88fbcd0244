"""Tests for the choice between snapshots and checkpoints."""

from __future__ import annotations

import pytest

from reknit.events import CheckpointRestored
from reknit.worker.state.snapshots.parts import Part, RunPosition, position_in, restore_order

SNAPSHOTS = [
    Part(step=10 * number, rank=0, world_size=1, snapshot=(3, number)) for number in (1, 2)
]


@pytest.mark.parametrize(
    ("checkpoint", "options", "steps"),
    [
        (None, {}, [20, 10]),
        (RunPosition(3, 10), {}, [20, 10]),
        (RunPosition(3, 20), {}, [20]),
        (RunPosition(3, 21), {}, []),
        (RunPosition(4, 5), {}, []),  # The run has returned to an earlier step without this node.
        (RunPosition(2, 90), {}, [20, 10]),
        # The last step of a loop must run again.
        (RunPosition(3, 20), {"preferred": (3, 1)}, [10, 20]),
        (RunPosition(3, 21), {"preferred": (3, 1)}, []),
        (None, {"restored": RunPosition(3, 5)}, [20, 10]),
        (None, {"restored": RunPosition(4, 19)}, [10]),
        (None, {"restored": RunPosition(4, 0)}, []),
        # The restore has abandoned the checkpoint.
        (RunPosition(3, 30), {"restored": RunPosition(4, 20)}, [20, 10]),
    ],
)
def test_snapshots_that_precede_the_checkpoints(
    checkpoint: RunPosition | None, options: dict, steps: list[int]
) -> None:
    assert [part.step for part in restore_order(SNAPSHOTS, checkpoint, **options)] == steps


def test_generations_of_another_run_are_not_compared() -> None:
    restored = CheckpointRestored(run="earlier", checkpoint="c", step=20, worker="w", generation=4)
    assert position_in("earlier", restored) == RunPosition(4, 20)
    assert position_in("later", restored) is None
