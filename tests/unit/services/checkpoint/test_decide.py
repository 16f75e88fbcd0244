"""Tests for the decisions of the checkpoint service."""

from __future__ import annotations

import pytest

from reknit.bus.reducer_types import ReducerInput, Tick
from reknit.events import (
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    JobSubmitted,
    MilestoneReached,
)
from reknit.services.checkpoint.decide import Catalog, CheckpointState, decide
from support.checkpoints import JOB, RUN, catalog_after


@pytest.mark.parametrize(
    ("catalog", "is_abandoned"),
    [
        (Catalog(), False),
        (catalog_after("r-g2n30", 30), True),
        (catalog_after("r-g2n20", 20), False),
        # A loop has ended directly after a periodic checkpoint.
        (catalog_after("r-g2n19", 20), False),
        (catalog_after("r-g2n20end0a", 20), True),
        (catalog_after("r-g1n30", 30), False),  # The run has fallen back to an earlier step.
        # It may be retried.
        (Catalog(failed=CheckpointFailed(checkpoint="r-g2n20", reason="")), False),
        (Catalog(failed=CheckpointFailed(checkpoint="r-g3n5", reason="")), True),
    ],
)
def test_save_is_abandoned_only_after_a_later_one_has_ended(
    catalog: Catalog, is_abandoned: bool
) -> None:
    assert catalog.is_abandoned("r-g2n20", 20) == is_abandoned


def test_attempt_of_a_saver_is_abandoned_when_it_has_failed_or_was_repeated() -> None:
    failed = Catalog(failed=CheckpointFailed(checkpoint="r-g2n20s7", reason=""))
    assert failed.is_abandoned("r-g2n20s7", 20)
    assert not failed.is_abandoned("r-g2n20s8", 20)
    assert catalog_after("r-g2n20s8", 20).is_abandoned("r-g2n20s7", 20)
    assert not catalog_after("r-g2n20s8", 20).is_abandoned("r-g2n21", 20)


@pytest.mark.parametrize(
    "restored",
    [
        CheckpointRestored(run=RUN, checkpoint="", step=12, worker="a", generation=2, memory=True),
        MilestoneReached(run=RUN, generation=2, milestone="restore", step=12),
    ],
    ids=["ring", "restart"],
)
def test_request_is_repeated_after_a_restart_until_it_is_fulfilled(restored: Event) -> None:
    def requested_after(*events: Event) -> list[int]:
        state = CheckpointState(JOB, JobSubmitted(run=RUN, script="t.py", checkpoint_dir="saved"))
        for event in events:
            state = decide(state, ReducerInput(JOB, event, 0.0, live=False)).state
        return [
            out.event.at_step for out in decide(state, ReducerInput(JOB, Tick(), 0.0)).publications
        ]

    request = CheckpointRequested(at_step=10)
    assert requested_after(request) == requested_after(restored) == []
    assert requested_after(request, catalog_after(f"{RUN}-g1n9", 9).committed, restored) == [13]
    assert requested_after(request, catalog_after(f"{RUN}-g1n10", 10).committed, restored) == []
    assert requested_after(CheckpointRequested(at_step=20), restored) == [20]
    assert requested_after(request, restored, CheckpointRequested(at_step=13)) == []
