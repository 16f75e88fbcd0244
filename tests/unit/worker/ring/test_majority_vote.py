"""Who is right when members hold different bits: tables and properties."""

from __future__ import annotations

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from reknit.worker.ring.verification import Ballot, Diverged, Mismatch, majority_vote, minority


def ballots(text: str) -> list[Ballot]:
    """`a=1 b=2~ c=3!1 d=0`: worker and digest; `~`: has it from a peer (not vouched)."""
    found = []
    for word in text.split():
        worker, _, said = word.partition("=")
        found.append(Ballot(worker, int(said.rstrip("~")), verified="~" not in said))
    return found


def test_where_most_places_differ_the_script_has_done_it() -> None:
    ours, flipped, stepped = 0x0102030405060708, 0x0102030405060799, 0x1112131415161708
    others = [Ballot("a", 1, sketch=ours), Ballot("b", 1, sketch=ours)]
    for sketch, by in ((flipped, "majority"), (stepped, "script"), (0, "majority")):
        (wrong,) = majority_vote("weights", "in step 5", [*others, Ballot("c", 2, sketch=sketch)]).wrong
        assert (wrong.worker, wrong.by) == ("c", by)


@pytest.mark.parametrize(
    ("said", "right", "wrong"),
    [
        ("a=1 b=1 c=1", 1, ""),
        ("a=1 b=1 c=2", 1, "c"),
        ("a=2 b=1 c=1", 1, "a"),
        ("a=1 b=1 c=1 d=2 e=3", 1, "d e"),
        ("a=1 b=1 c=0", 1, ""),  # nobody differs: whoever has not told is compared later
        ("a=0 b=0", 0, ""),
        ("a=1 b=1 c=2~ d=2~", 1, "c d"),  # two copies of one state are one witness
        ("a=1 b=2", 0, None),
        ("a=1 b=2 c=3", 0, None),
        ("a=1 b=1 c=2 d=2", 0, None),
        ("a=1 b=2 c=1~", 0, None),  # c learned from a: a and c are one witness, b the other
        ("a=1 b=2~", 0, None),  # who is wrong, the learner or its only teacher?
        ("a=1 b=2~ c=2~", 0, None),
    ],
)
def test_table(said, right, wrong):
    if wrong is None:
        with pytest.raises(Diverged, match="no majority"):
            majority_vote("weights", "in step 7", ballots(said))
        assert minority("weights", "in step 7", ballots(said)) == ()
        return
    verdict = majority_vote("weights", "in step 7", ballots(said))
    assert (verdict.right, " ".join(w.worker for w in verdict.wrong), verdict.need_digest) == (right, wrong, ())
    assert all(w.right == right and w.what == "weights" for w in verdict.wrong)


@pytest.mark.parametrize(
    ("said", "ask"),
    [
        ("a=1 b=2 c=0", "c"),
        ("a=1 b=2 c=0~", "c"),
        ("a=1 b=1 c=2 d=0", "d"),  # two of four are no majority yet
        ("a=1 b=0 c=2 d=0", "b d"),
    ],
)
def test_who_has_not_told_is_asked_when_it_matters(said, ask):
    verdict = majority_vote("weights", "in step 7", ballots(said))
    assert (" ".join(verdict.need_digest), verdict.right, verdict.wrong) == (ask, 0, ())


def test_nobody_is_asked_who_cannot_turn_it():
    assert majority_vote("weights", "", ballots("a=1 b=1 c=1 d=2 e=0")).wrong == (
        Mismatch("d", "weights", 2, 1, "majority"),
    )


def test_all_are_named_when_nobody_can_tell():
    with pytest.raises(Diverged, match=r"in step 7 .*a 0000000000000001, b 0000000000000002"):
        majority_vote("weights", "in step 7", ballots("a=1 b=2"))


def test_it_is_said_how_it_is_known():
    (wrong,) = majority_vote("result", "", ballots("a=1 b=2 c=1")).wrong
    assert wrong.describe(7) == "b held another result in step 7 than the majority"


anybody = st.lists(
    st.builds(Ballot, st.uuids().map(str), st.integers(0, 3), st.booleans()),
    min_size=1,
    max_size=8,
)


@given(anybody, st.randoms())
def test_the_order_of_the_members_does_not_matter(members, rng):
    def told(some):
        try:
            verdict = majority_vote("weights", "", some)
        except Diverged:
            return "nobody can tell"
        return verdict.right, set(verdict.wrong), set(verdict.need_digest)

    shuffled = list(members)
    rng.shuffle(shuffled)
    assert told(members) == told(shuffled)


@given(anybody)
def test_a_verdict_names_whoever_differs_and_leaves_somebody(members):
    try:
        verdict = majority_vote("weights", "", members)
    except Diverged:
        assert len({b.digest for b in members if b.digest}) > 1
        return
    if verdict.need_digest:
        silent = {b.worker for b in members if not b.digest}
        assert set(verdict.need_digest) <= silent
        return
    assert {w.worker for w in verdict.wrong} == {b.worker for b in members if b.digest not in (0, verdict.right)}
    told = [b for b in members if b.digest]
    assert not told or any(b.digest == verdict.right for b in told)


@given(st.integers(2, 9), st.data())
def test_fewer_than_half_of_the_witnesses_never_win(size, data):
    """Whatever the wrong ones say, and whoever learned from them: the right digest wins or nobody does."""
    wrong_ones = data.draw(st.integers(1, (size - 1) // 2)) if size > 2 else 0
    assume(wrong_ones)
    members = [Ballot(f"r{i}", 1) for i in range(size - wrong_ones)]
    members += [Ballot(f"w{i}", data.draw(st.integers(2, 4))) for i in range(wrong_ones)]
    copies = data.draw(st.lists(st.sampled_from([m.digest for m in members]), max_size=6))
    members += [Ballot(f"c{i}", digest, verified=False) for i, digest in enumerate(copies)]
    silent = data.draw(st.lists(st.sampled_from(members), max_size=3, unique=True))
    members = [Ballot(b.worker, 0, b.verified) if b in silent else b for b in members]
    try:
        verdict = majority_vote("weights", "", members)
    except Diverged:
        raise AssertionError("the honest are more than half") from None
    if verdict.need_digest:
        assert silent
    elif verdict.right:
        told = {b.digest for b in members if b.digest}
        assert verdict.right == 1 or len(told) == 1


@given(anybody)
def test_asking_ends(members):
    """Once all that are asked have told, nobody is asked again."""
    try:
        verdict = majority_vote("weights", "", members)
        if verdict.need_digest:
            told = [Ballot(b.worker, b.digest or 1, b.verified) for b in members]
            assert majority_vote("weights", "", told).need_digest == ()
    except Diverged:
        pass
