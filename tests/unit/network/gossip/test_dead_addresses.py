"""Tests the limit on the addresses of dead members."""

from __future__ import annotations

from reknit.network.gossip.members import MAX_DEAD_ADDRESSES, MemberList, MemberState, MemberUpdate


def test_limit_applies_while_a_tombstone_has_not_expired() -> None:
    view = MemberList()
    for number in range(MAX_DEAD_ADDRESSES + 2):
        for state in (MemberState.ALIVE, MemberState.DEAD):
            view.put(MemberUpdate(f"n{number}", 1, 0, state, "host", number), now=number)
    view.forget(before=MAX_DEAD_ADDRESSES)
    assert len(view.lost()) == MAX_DEAD_ADDRESSES
