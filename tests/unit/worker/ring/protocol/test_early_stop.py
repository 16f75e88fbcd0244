"""Table-driven tests for whether a worker that breaks out of the training loop ends the run."""

from __future__ import annotations

import msgspec
import pytest
from reknit.worker.ring.collective.step_agreement import (
    NEVER,
    SaveStatus,
    StepDecision,
    StepRequests,
)

from reknit.job.sampling.micro_batch_assignment import covers, split
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.protocol import early_exit

RING = ["a", "b", "c"]


def requests_of(
    worker: str, since: int, *, left_loop: bool, draining: bool = False
) -> StepRequests:
    """Build a worker's step requests. `since` is the step at which its script started."""
    return StepRequests(
        chain=7,
        weights_digest=5,
        leaving=frozenset({worker} if draining else ()),
        left_loop=frozenset({worker} if left_loop else ()),
        left_since=since if left_loop and not draining else NEVER,
        runs_since=NEVER if left_loop else since,
    )


def decision(*requests: StepRequests) -> StepDecision:
    merged = requests[0]
    for one in requests[1:]:
        merged = step_agreement.merge(merged, one)
    decoded = step_agreement.decode(step_agreement.encode(merged))
    assert decoded == merged
    owners = split(8, RING)
    decided = early_exit.decide_step(
        merged, owners, 8, generation=1, ring=RING, up_to_date_workers=RING
    )
    assert step_agreement.decode(step_agreement.encode(decided)) == decided
    return decided


@pytest.mark.parametrize(
    ("requests", "ends_run"),
    [
        (
            [
                requests_of("a", 0, left_loop=True),
                requests_of("b", 0, left_loop=True),
                requests_of("c", 0, left_loop=True),
            ],
            True,
        ),
        # b was replaced at step 90, so its script's counters restarted.
        (
            [
                requests_of("a", 0, left_loop=True),
                requests_of("b", 90, left_loop=False),
                requests_of("c", 0, left_loop=True),
            ],
            True,
        ),
        (
            [
                requests_of("a", 0, left_loop=False),
                requests_of("b", 90, left_loop=True),
                requests_of("c", 0, left_loop=False),
            ],
            False,
        ),
        # Among scripts that started at the same step, one break (such as a time limit) ends the
        # run.
        (
            [
                requests_of("a", 0, left_loop=True),
                requests_of("b", 0, left_loop=False),
                requests_of("c", 0, left_loop=False),
            ],
            True,
        ),
        # A draining worker's break does not end the run.
        (
            [
                requests_of("a", 0, left_loop=True, draining=True),
                requests_of("b", 0, left_loop=False),
                requests_of("c", 0, left_loop=False),
            ],
            False,
        ),
        (
            [
                requests_of("a", 0, left_loop=True, draining=True),
                requests_of("b", 0, left_loop=True),
                requests_of("c", 0, left_loop=True),
            ],
            True,
        ),
        # All workers are draining and one has left its loop, so no worker remains to compute.
        ([requests_of(w, 0, left_loop=w == "a", draining=True) for w in RING], True),
    ],
)
def test_break_ends_run_only_for_longest_running_scripts(
    requests: list[StepRequests], ends_run: bool
) -> None:
    decided = decision(*requests)
    assert decided.ends_run is ends_run
    assert decided.left_loop == frozenset().union(*(w.left_loop for w in requests))
    if ends_run:
        assert not decided.owners
    else:
        assert covers(decided.owners, 8)
        assert not {r.worker for r in decided.owners} & decided.left_loop
        kept = {r.worker: r for r in split(8, RING)}
        assert all(
            r.first <= kept[r.worker].first and r.end >= kept[r.worker].end for r in decided.owners
        )


def test_decision_is_unchanged_when_no_worker_breaks() -> None:
    requests = msgspec.structs.replace(
        requests_of("a", 0, left_loop=False), saving=SaveStatus(is_due=True)
    )
    usual = step_agreement.decide(
        requests, split(8, RING), 8, generation=1, ring=RING, up_to_date_workers=RING
    )
    assert decision(requests) == usual
