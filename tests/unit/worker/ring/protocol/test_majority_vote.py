"""Table-driven and property-based tests for the majority vote on diverged digests."""

from __future__ import annotations

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from reknit.worker.ring.protocol.verification import (
    Ballot,
    Diverged,
    Mismatch,
    find_minority,
    majority_vote,
)


def ballots(text: str) -> list[Ballot]:
    """Parse ballots such as `a=1 b=2~ c=0`.

    `~` marks unverified state copied from a peer, and 0 a missing digest.
    """
    found = []
    for word in text.split():
        worker, _, votes = word.partition("=")
        found.append(Ballot(worker, int(votes.rstrip("~")), verified="~" not in votes))
    return found


def test_widespread_difference_is_attributed_to_script() -> None:
    ours, flipped, stepped = 0x0102030405060708, 0x0102030405060799, 0x1112131415161708
    others = [Ballot("a", 1, sketch=ours), Ballot("b", 1, sketch=ours)]
    for sketch, by in ((flipped, "majority"), (stepped, "script"), (0, "majority")):
        (wrong,) = majority_vote(
            "weights", "in step 5", [*others, Ballot("c", 2, sketch=sketch)]
        ).wrong
        assert (wrong.worker, wrong.by) == ("c", by)


@pytest.mark.parametrize(
    ("votes", "right", "wrong"),
    [
        ("a=1 b=1 c=1", 1, ""),
        ("a=1 b=1 c=2", 1, "c"),
        ("a=2 b=1 c=1", 1, "a"),
        ("a=1 b=1 c=1 d=2 e=3", 1, "d e"),
        ("a=1 b=1 c=0", 1, ""),  # No digests differ, and the missing one is compared later.
        ("a=0 b=0", 0, ""),
        ("a=1 b=1 c=2~ d=2~", 1, "c d"),  # Unverified copies of one state count as a single vote.
        ("a=1 b=2", 0, None),
        ("a=1 b=2 c=3", 0, None),
        ("a=1 b=1 c=2 d=2", 0, None),
        ("a=1 b=2 c=1~", 0, None),  # c synced from a, so together they have one vote against b's.
        ("a=1 b=2~", 0, None),  # Either the synced worker or its only source could be wrong.
        ("a=1 b=2~ c=2~", 0, None),
    ],
)
def test_majority_vote_identifies_diverged_workers(votes, right, wrong):
    if wrong is None:
        with pytest.raises(Diverged, match="no majority"):
            majority_vote("weights", "in step 7", ballots(votes))
        assert find_minority("in step 7", ballots(votes)) == ()
        return
    verdict = majority_vote("weights", "in step 7", ballots(votes))
    assert (
        verdict.correct_digest,
        " ".join(w.worker for w in verdict.wrong),
        verdict.need_digest,
    ) == (
        right,
        wrong,
        (),
    )
    assert all(w.correct_digest == right and w.what == "weights" for w in verdict.wrong)


@pytest.mark.parametrize(
    ("votes", "requested"),
    [
        ("a=1 b=2 c=0", "c"),
        ("a=1 b=2 c=0~", "c"),
        ("a=1 b=1 c=2 d=0", "d"),  # Two of four is not a majority yet.
        ("a=1 b=0 c=2 d=0", "b d"),
    ],
)
def test_missing_digest_is_requested_when_it_can_decide_vote(votes, requested):
    verdict = majority_vote("weights", "in step 7", ballots(votes))
    assert (" ".join(verdict.need_digest), verdict.correct_digest, verdict.wrong) == (
        requested,
        0,
        (),
    )


def test_missing_digest_is_not_requested_when_vote_is_decided():
    assert majority_vote("weights", "", ballots("a=1 b=1 c=1 d=2 e=0")).wrong == (
        Mismatch("d", "weights", 2, 1, "majority"),
    )


def test_error_lists_all_digests_without_majority():
    with pytest.raises(Diverged, match=r"in step 7.*a 0000000000000001, b 0000000000000002"):
        majority_vote("weights", "in step 7", ballots("a=1 b=2"))


def test_mismatch_description_names_worker_step_and_majority():
    (wrong,) = majority_vote("result", "", ballots("a=1 b=2 c=1")).wrong
    assert wrong.describe(7) == "b had a different result than the majority in step 7"


any_ballots = st.lists(
    st.builds(Ballot, st.uuids().map(str), st.integers(0, 3), st.booleans()),
    min_size=1,
    max_size=8,
)


@given(any_ballots, st.randoms())
def test_verdict_is_independent_of_member_order(members, rng):
    def outcome(some):
        try:
            verdict = majority_vote("weights", "", some)
        except Diverged:
            return "no majority"
        return verdict.correct_digest, set(verdict.wrong), set(verdict.need_digest)

    shuffled = list(members)
    rng.shuffle(shuffled)
    assert outcome(members) == outcome(shuffled)


@given(any_ballots)
def test_verdict_names_exactly_differing_workers(members):
    try:
        verdict = majority_vote("weights", "", members)
    except Diverged:
        assert len({b.digest for b in members if b.digest}) > 1
        return
    if verdict.need_digest:
        missing = {b.worker for b in members if not b.digest}
        assert set(verdict.need_digest) <= missing
        return
    assert {w.worker for w in verdict.wrong} == {
        b.worker for b in members if b.digest not in (0, verdict.correct_digest)
    }
    reported = [b for b in members if b.digest]
    assert not reported or any(b.digest == verdict.correct_digest for b in reported)


@given(st.integers(2, 9), st.data())
def test_minority_never_wins(size, data):
    """Whatever the diverged workers and their copies report, no wrong digest wins."""
    wrong_count = data.draw(st.integers(1, (size - 1) // 2)) if size > 2 else 0
    assume(wrong_count)
    members = [Ballot(f"r{i}", 1) for i in range(size - wrong_count)]
    members += [Ballot(f"w{i}", data.draw(st.integers(2, 4))) for i in range(wrong_count)]
    copies = data.draw(st.lists(st.sampled_from([m.digest for m in members]), max_size=6))
    members += [Ballot(f"c{i}", digest, verified=False) for i, digest in enumerate(copies)]
    missing = data.draw(st.lists(st.sampled_from(members), max_size=3, unique=True))
    members = [Ballot(b.worker, 0, b.verified) if b in missing else b for b in members]
    try:
        verdict = majority_vote("weights", "", members)
    except Diverged:
        raise AssertionError("the correct workers are a majority") from None
    if verdict.need_digest:
        assert missing
    elif verdict.correct_digest:
        reported = {b.digest for b in members if b.digest}
        assert verdict.correct_digest == 1 or len(reported) == 1


@given(any_ballots)
def test_digests_are_requested_at_most_once(members):
    """After all requested digests have arrived, no further digest is requested."""
    try:
        verdict = majority_vote("weights", "", members)
        if verdict.need_digest:
            reported = [Ballot(b.worker, b.digest or 1, b.verified) for b in members]
            assert majority_vote("weights", "", reported).need_digest == ()
    except Diverged:
        pass
