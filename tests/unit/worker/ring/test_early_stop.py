"""Table-driven tests for whether a worker that breaks out of the training loop ends the run."""

from __future__ import annotations

import msgspec
import pytest

from reknit.sampling.micro_batch_assignment import covers, split
from reknit.worker.ring.collective import step_agreement
from reknit.worker.ring.collective.step_agreement import NEVER, Settled, StepRequests
from reknit.worker.ring.protocol import recovery

RING = ["a", "b", "c"]


def requests_of(worker: str, since: int, *, away: bool, draining: bool = False) -> StepRequests:
    """Build a worker's step requests. `since` is the step at which its script started."""
    return StepRequests(
        chain=7,
        weights=5,
        leaving=frozenset({worker} if draining else ()),
        away=frozenset({worker} if away else ()),
        left_since=since if away and not draining else NEVER,
        runs_since=NEVER if away else since,
    )


def settled(*requests: StepRequests) -> Settled:
    merged = requests[0]
    for one in requests[1:]:
        merged = step_agreement.merge(merged, one)
    decoded = step_agreement.decode(step_agreement.encode(merged))
    assert decoded == merged
    owners = split(8, RING)
    decided = recovery.settle_step(merged, owners, 8, generation=1, ring=RING, current=RING)
    assert step_agreement.decode(step_agreement.encode(decided)) == decided
    return decided


@pytest.mark.parametrize(
    ("requests", "over"),
    [
        ([requests_of("a", 0, away=True), requests_of("b", 0, away=True), requests_of("c", 0, away=True)], True),
        # b was replaced at step 90, so its script's counters restarted.
        ([requests_of("a", 0, away=True), requests_of("b", 90, away=False), requests_of("c", 0, away=True)], True),
        ([requests_of("a", 0, away=False), requests_of("b", 90, away=True), requests_of("c", 0, away=False)], False),
        # Among scripts that started at the same step, one break (such as a time limit) ends the run.
        ([requests_of("a", 0, away=True), requests_of("b", 0, away=False), requests_of("c", 0, away=False)], True),
        # A draining worker's break does not end the run.
        (
            [
                requests_of("a", 0, away=True, draining=True),
                requests_of("b", 0, away=False),
                requests_of("c", 0, away=False),
            ],
            False,
        ),
        (
            [
                requests_of("a", 0, away=True, draining=True),
                requests_of("b", 0, away=True),
                requests_of("c", 0, away=True),
            ],
            True,
        ),
        # All workers are draining and one has left its loop, so no worker remains to compute.
        ([requests_of(w, 0, away=w == "a", draining=True) for w in RING], True),
    ],
)
def test_break_ends_run_only_for_longest_running_scripts(requests: list[StepRequests], over: bool) -> None:
    decided = settled(*requests)
    assert decided.over is over
    assert decided.away == frozenset().union(*(w.away for w in requests))
    if over:
        assert not decided.owners
    else:
        assert covers(decided.owners, 8)
        assert not {r.worker for r in decided.owners} & decided.away
        kept = {r.worker: r for r in split(8, RING)}
        assert all(r.first <= kept[r.worker].first and r.end >= kept[r.worker].end for r in decided.owners)


def test_decision_is_unchanged_when_no_worker_breaks() -> None:
    requests = msgspec.structs.replace(requests_of("a", 0, away=False), checkpoint="r-1")
    usual = step_agreement.settle(requests, split(8, RING), 8, generation=1, ring=RING, current=RING)
    assert settled(requests) == usual
