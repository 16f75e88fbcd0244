"""Who leaves the loop, and whether that ends the run: a table over ages of scripts and wishes."""

from __future__ import annotations

import msgspec
import pytest

from reknit.sampling.micro_batch_assignment import covers, split
from reknit.worker.collective import step_agreement
from reknit.worker.collective.step_agreement import NEVER, Settled, StepRequests
from reknit.worker.ring import recovery

RING = ["a", "b", "c"]


def say(worker: str, since: int, *, away: bool, asked: bool = False) -> StepRequests:
    """What a worker tells, as `voice` makes it."""
    return StepRequests(
        chain=7,
        weights=5,
        leaving=frozenset({worker} if asked else ()),
        away=frozenset({worker} if away else ()),
        left_since=since if away and not asked else NEVER,
        runs_since=NEVER if away else since,
    )


def settled(*wishes: StepRequests) -> Settled:
    merged = wishes[0]
    for one in wishes[1:]:
        merged = step_agreement.merge(merged, one)
    told = step_agreement.decode(step_agreement.encode(merged))
    assert told == merged
    owners = split(8, RING)
    decided = recovery.settle_step(merged, owners, 8, generation=1, ring=RING, current=RING)
    assert step_agreement.decode(step_agreement.encode(decided)) == decided
    return decided


@pytest.mark.parametrize(
    ("wishes", "over"),
    [
        ([say("a", 0, away=True), say("b", 0, away=True), say("c", 0, away=True)], True),
        # b was replaced at step 90: its counters began anew
        ([say("a", 0, away=True), say("b", 90, away=False), say("c", 0, away=True)], True),
        ([say("a", 0, away=False), say("b", 90, away=True), say("c", 0, away=False)], False),
        # equal ages: the first that has enough says it for all (a time limit, a file)
        ([say("a", 0, away=True), say("b", 0, away=False), say("c", 0, away=False)], True),
        # who was asked to leave has no say
        ([say("a", 0, away=True, asked=True), say("b", 0, away=False), say("c", 0, away=False)], False),
        ([say("a", 0, away=True, asked=True), say("b", 0, away=True), say("c", 0, away=True)], True),
        # all were asked, and some have left: nobody stays to compute
        ([say(w, 0, away=w == "a", asked=True) for w in RING], True),
    ],
)
def test_who_ends_the_run(wishes: list[StepRequests], over: bool) -> None:
    decided = settled(*wishes)
    assert decided.over is over
    assert decided.away == frozenset().union(*(w.away for w in wishes))
    if over:
        assert not decided.owners
    else:
        assert covers(decided.owners, 8)
        assert not {r.worker for r in decided.owners} & decided.away
        kept = {r.worker: r for r in split(8, RING)}
        assert all(r.first <= kept[r.worker].first and r.end >= kept[r.worker].end for r in decided.owners)


def test_while_nobody_leaves_it_is_the_usual_decision() -> None:
    wishes = msgspec.structs.replace(say("a", 0, away=False), checkpoint="r-1")
    usual = step_agreement.settle(wishes, split(8, RING), 8, generation=1, ring=RING, current=RING)
    assert settled(wishes) == usual
