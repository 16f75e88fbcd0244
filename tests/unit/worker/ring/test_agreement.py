"""The decisions that each member derives from a proposal or from the reports of a handshake."""

from __future__ import annotations

import functools
import itertools
from typing import Any

import pytest

from reknit.events import Member, Range
from reknit.job.sampling.stream_position import LaneNote
from reknit.worker.ring import agreement
from reknit.worker.ring.agreement import (
    Commit,
    Digests,
    Diverged,
    Owners,
    Position,
    Proposal,
    Report,
    SaveStatus,
    SlotNote,
    Trust,
)


def report(worker: str, **fields: Any) -> Report:
    fields.setdefault("activity", "step")
    return Report(worker=worker, position=Position(total=9, step=7), **fields)


def owners(slots: str) -> Owners:
    """Parse an assignment that has one letter for each slot."""
    return tuple(
        Range(worker=name, first=slots.index(name), end=slots.rindex(name) + 1)
        for name in dict.fromkeys(slots)
    )


def decide(proposal: Proposal, plan: str = "") -> Commit:
    members = [Member(worker=name, incarnation=1, node=name, pid=0, address="") for name in "abc"]
    position = Position(total=9, owners=owners("aabbcc"))
    return agreement.decide(proposal, position, owners(plan), members, generation=1, min_nodes=1)


@pytest.mark.parametrize(
    ("before", "ring", "after"),
    [
        ("aabbcc", "ac", "aaaccc"),
        ("aabbcc", "bc", "bbbbcc"),
        ("aabbcc", "adc", "aaddcc"),
        ("aabbcc", "abcd", "aabbcc"),
        ("aabbcc", "cba", "ccbbaa"),
        ("aabbcc", "aSLc", "aaaccc"),
        ("aabbcc", "S", "SSSSSS"),
        ("", "aLbS", "aaabbb"),
        ("", "abcdefg", "abcdef"),
    ],
)
def test_slots_of_lost_owners_are_reassigned(before: str, ring: str, after: str) -> None:
    reports = [report(name, is_spare=name == "S", is_leaving=name == "L") for name in ring]
    assert agreement.reassign(owners(before), reports, 6) == owners(after)


@pytest.mark.parametrize("size", range(1, 6))
def test_survivors_keep_their_slots(size: int) -> None:
    before = "aaabddef"
    for ring in itertools.combinations("abcdef", size):
        assigned = agreement.reassign(owners(before), list(map(report, ring)), len(before))
        for old, new in zip(before, agreement.owner_of_each_slot(assigned), strict=True):
            assert new == old if old in ring else new in ring


@pytest.mark.parametrize("size", range(1, 6))
def test_only_a_strict_majority_outvotes_the_others(size: int) -> None:
    for digests in itertools.product([1, 2, 3], repeat=size):
        reports = [report(str(n), digests=Digests(own)) for n, own in enumerate(digests)]
        minority = [str(n) for n, own in enumerate(digests) if 2 * digests.count(own) <= size]
        if len(minority) < size:
            assert list(agreement.outvoted(reports)) == minority
        else:
            with pytest.raises(Diverged, match=rf"step 7.* no majority \(0 {digests[0]:016x}, 1"):
                agreement.outvoted(reports)


def test_optimizer_states_need_no_majority_after_the_last_step() -> None:
    def reports(activity: str) -> list[Report]:
        return [report(str(n), activity=activity, digests=Digests(1, optimizer=n)) for n in (1, 2)]

    assert not agreement.outvoted(reports("end"))
    with pytest.raises(Diverged, match="different states"):
        agreement.outvoted(reports("step"))


def test_cold_start_prefers_progress_then_memory_then_the_first() -> None:
    empty = functools.partial(report, trust=Trust(is_intact=False))
    reports = [empty("a"), empty("b"), empty("c", restorable_steps=7)]
    reports += [report("d"), empty("e", restorable_steps=8)]
    assert [agreement.restorer(reports[:end]).worker for end in range(2, 6)] == list("acde")


def test_main_process_keeps_its_role_and_the_oldest_active_worker_succeeds_it() -> None:
    holder = functools.partial(report, is_up_to_date=True)
    reports = [report("a"), holder("b", is_spare=True), holder("c", entry_step=5)]
    reports += [holder("d"), holder("e"), holder("f", entry_step=6, is_main=True)]
    assert [each.worker for each in agreement.succession(reports)] == list("fdecba")


def test_main_process_after_a_break_is_a_worker_that_ran_it() -> None:
    reports = [report("a", is_up_to_date=True, is_main=True), report("b", is_up_to_date=True)]
    reports[0].position.ended_by = ("b",)
    assert agreement.succession(reports)[0].worker == "b"


def test_break_of_a_leaving_worker_ends_the_run_only_if_nobody_stays() -> None:
    leaver = report("a", activity="end", is_leaving=True)
    assert agreement.enders([leaver, report("b", entry_step=3)]) == []
    assert agreement.enders([leaver, report("b", is_leaving=True)]) == [leaver]


@pytest.mark.parametrize("plan", ["aabbc", "aaccbb", "aabbdd"])
def test_invalid_plan_is_ignored(plan: str) -> None:
    assert decide(Proposal(plan=1), plan).next_owners == owners("aabbcc")


def test_plan_gives_no_slots_to_a_leaving_worker() -> None:
    assert decide(Proposal(plan=1), "abbbbc").next_owners == owners("abbbbc")
    assert decide(Proposal(plan=1, leaving=("b",)), "abbbbc").next_owners == owners("aaaccc")


def test_leaving_worker_stays_while_a_script_is_suspected_of_a_wrong_update() -> None:
    assert decide(Proposal(leaving=("a",))).released == ("a",)
    assert decide(Proposal(leaving=("a",)).merge(Proposal(has_suspect=True))).released == ()


def test_plan_and_generation_apply_only_once_all_members_know_them() -> None:
    for knows in itertools.product([False, True], repeat=2):
        first, second = (Proposal(plan=int(each), switches=each) for each in knows)
        merged = first.merge(second)
        assert merged.plan == merged.switches == all(knows)


@pytest.mark.parametrize("accumulates", [False, True])
def test_accumulation_postpones_checkpoints_and_stops(accumulates: bool) -> None:
    due = SaveStatus(is_due=True)
    assert decide(Proposal(accumulates=accumulates, saving=due)).checkpoint != accumulates
    assert decide(Proposal(accumulates=accumulates, leaving=tuple("abc"))).stops != accumulates


@pytest.mark.parametrize(("ended_lanes", "accumulates"), [(5, True), (6, False)])
def test_accumulation_ends_with_the_last_lane_of_a_stream(
    ended_lanes: int, accumulates: bool
) -> None:
    proposal = Proposal()
    for slot in range(6):
        lane = LaneNote(size=1, ended=True) if slot < ended_lanes else None
        proposal.add_slot(slot, SlotNote((), {}, lane, accumulates=True), is_finite=True)
    assert decide(proposal).accumulates == accumulates


@pytest.mark.parametrize("is_stopping", [False, True])
def test_last_workers_wait_for_a_successor_unless_the_job_stops(is_stopping: bool) -> None:
    proposal = Proposal(leaving=tuple("abc"), switches=True, is_stopping=is_stopping)
    assert decide(proposal).stops == is_stopping


def test_proposal_collects_metrics_and_nonfinite_slots() -> None:
    proposal = Proposal()
    for slot, metrics in enumerate([{"x": (1.0, 1.0)}, {}, {"x": (8.0, 2.0)}]):
        proposal.add_slot(slot, SlotNote((10 + slot,), metrics, None, False), is_finite=slot != 1)
    assert agreement.ordered_means([proposal.metrics]) == {"x": 3.0}
    assert proposal.nonfinite == [(1, (11,))]
