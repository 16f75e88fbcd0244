"""Tests for gossip update precedence, dissemination limits and suspicion timeouts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.members import (
    BroadcastQueue,
    LocalHealth,
    MemberList,
    MemberState,
    MemberUpdate,
    Suspicion,
    newer,
    with_state,
)

NAMES = ("a", "b", "c", "d")


def alive(name: str, epoch: int = 1, incarnation: int = 0) -> MemberUpdate:
    return MemberUpdate(name, epoch, incarnation, MemberState.ALIVE, name, 1, name)


updates = st.builds(
    lambda name, epoch, incarnation, state: MemberUpdate(
        name, epoch, incarnation, state, f"{name}{epoch}", 1, "x"
    ),
    st.sampled_from(NAMES),
    st.integers(1, 3),
    st.integers(0, 3),
    st.sampled_from(list(MemberState)),
)


@pytest.mark.parametrize(
    ("one", "than", "expected"),
    [
        (alive("a", 1, 0), alive("a", 1, 0), False),
        (alive("a", 1, 1), with_state(alive("a"), MemberState.SUSPECT, "b"), True),
        (with_state(alive("a"), MemberState.SUSPECT, "b"), alive("a"), True),
        (alive("a"), with_state(alive("a"), MemberState.SUSPECT, "b"), False),
        (
            with_state(alive("a"), MemberState.DEAD, "b"),
            with_state(alive("a"), MemberState.SUSPECT, "b"),
            True,
        ),
        (alive("a", 2), with_state(alive("a", 1, 9), MemberState.LEFT, "a"), True),
        (with_state(alive("a", 1, 9), MemberState.LEFT, "a"), alive("a", 2), False),
    ],
)
def test_update_precedence(one: MemberUpdate, than: MemberUpdate, expected: bool) -> None:
    assert newer(one, than) is expected


@given(st.lists(updates, max_size=12), st.randoms(use_true_random=False))
def test_views_converge_regardless_of_update_order(
    received: list[MemberUpdate], rng: object
) -> None:
    # The death of an unknown node is ignored, so make every node known first.
    all_nodes = [alive(name) for name in NAMES]
    views = []
    for _ in range(3):
        view = MemberList()
        for update in [*all_nodes, *received, *received]:
            view.put(update, 0.0)
        views.append(view)
        rng.shuffle(received)  # type: ignore[attr-defined]
    assert len({view.digest for view in views}) == 1
    assert len({view.bucket_digests() for view in views}) == 1
    assert len({tuple(sorted(view.names)) for view in views}) == 1
    assert {view.size for view in views} == {len(list(views[0].names))}


@given(st.lists(updates, max_size=20))
def test_updated_view_equals_one_that_is_built_from_its_members(
    received: list[MemberUpdate],
) -> None:
    view = MemberList([alive("me")])
    view.neighbors("me", 3, step=1)
    for update in received:
        view.put(update, 0.0)
    view.forget(1.0)

    rebuilt = MemberList(filter(None, map(view.get, ("me", *NAMES))))
    assert view.names == rebuilt.names
    assert (view.digest, view.bucket_digests()) == (rebuilt.digest, rebuilt.bucket_digests())
    for update in received:
        assert view.at_address(update.address) == rebuilt.at_address(update.address)
    for name in view.names:
        subjects = view.neighbors(name, 3, step=1)
        assert subjects == rebuilt.neighbors(name, 3, step=1)
        observed = {other for other in view.names if name in view.neighbors(other, 3, step=-1)}
        assert set(subjects) == observed


def test_update_is_retransmitted_bounded_number_of_times() -> None:
    queue = BroadcastQueue(6)
    queue.enqueue(alive("a"))
    sent = [queue.take(1000, 100) for _ in range(100)]
    assert sum(map(len, sent)) == 6 * 3  # log10(101) rounded up
    assert not queue


def test_least_sent_and_latest_updates_are_sent_first() -> None:
    queue = BroadcastQueue(6)
    queue.enqueue(alive("a"))
    assert queue.take(1000, 10) == (alive("a"),)
    queue.enqueue(alive("b"))
    queue.enqueue(alive("c"))
    assert queue.take(2 * alive("a").size, 10) == (alive("b"), alive("c"))
    assert queue.take(alive("a").size, 10) == (alive("c"),)


def test_newer_update_replaces_queued_update_for_same_member() -> None:
    queue = BroadcastQueue(6)
    queue.enqueue(alive("a"))
    queue.enqueue(with_state(alive("a"), MemberState.SUSPECT, "b"))
    assert queue.take(1000, 10) == (with_state(alive("a"), MemberState.SUSPECT, "b"),)


@given(st.lists(st.sampled_from(NAMES), max_size=30), st.integers(0, 400))
def test_broadcast_queue_respects_size_limit(names: list[str], max_bytes: int) -> None:
    queue = BroadcastQueue(2)
    for name in names:
        queue.enqueue(alive(name))
        taken = queue.take(max_bytes, 10, first=alive("first"))
        assert sum(r.size for r in taken) <= max_bytes
        assert len({r.name for r in taken}) == len(taken)


def test_suspicion_timeout_shrinks_with_confirmations() -> None:
    suspicion = Suspicion(TRAIN, 1000, "a", now=10.0)
    times = [suspicion.deadline]
    for name in ("a", "b", "c", "d"):
        suspicion.confirm(name)
        times.append(suspicion.deadline)
    least = 10.0 + 4 * 3 * 0.5
    assert times[0] == 10.0 + 6 * 4 * 3 * 0.5
    assert times[1] == times[0]  # A second confirmation from the same node does not count.
    assert times == sorted(times, reverse=True)
    assert times[3] == least
    assert times[4] == least


def test_suspicion_timeout_is_minimal_when_no_node_can_confirm() -> None:
    assert Suspicion(TRAIN, 3, "a", now=0.0).deadline == 4 * 0.5


def test_local_health_stays_within_bounds() -> None:
    health = LocalHealth(8)
    assert health.multiplier == 1
    health.adjust(20)
    assert health.multiplier == 8
    health.adjust(-20)
    assert health.multiplier == 1
