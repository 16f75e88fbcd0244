"""When an election is called. Of the brokers a, b and c, c has led in term 5."""

from __future__ import annotations

import struct
from typing import Any

import pytest

from reknit.bus.nats_connection.vote_request import Peer, Replica, vote_request


def replica(name: str, leader: str = "c", vote: str = "c", **more: Any) -> Replica:
    peers = {other * 8: Peer(other) for other in "abc" if other != name}
    numbers = {"quorum_needed": 2, "term": 5, "pterm": 5, "pindex": 9} | more
    return Replica(id=name * 8, peers=peers, leader=leader * 8, voted_for=vote * 8, **numbers)


A, B = replica("a"), replica("b")
CASES = {
    "dead": ([A, B], "ab", (6, 0, 0, b"c" * 8)),
    "dead, and one lags": ([A, replica("b", pindex=8)], "ab", (6, 5, 8, b"c" * 8)),
    "started again at once": ([A, B, replica("c", "")], "abc", (6, 0, 0, b"a" * 8)),
    "split vote": ([replica(n, "", n, term=7) for n in "ab"], "ab", (8, 0, 0, b"c" * 8)),
    "healthy": ([A, B, replica("c")], "abc", None),
    "a follower is dead": ([A, replica("c")], "ac", None),
    "slow, or cut off from one only": ([A, B], "abc", None),
    "we are with the minority": ([A], "", None),
    "called already": ([replica(n, "", "", term=6) for n in "ab"], "ab", None),
    "called, version 2.12": ([replica(n, "c", "", term=6) for n in "ab"], "ab", None),
    "called, and one lags": ([replica("a", "", "", term=6), replica("b", "", term=6)], "ab", None),
    "the call is on its way": ([replica("a", "", "", term=6), B], "ab", None),
}


@pytest.mark.parametrize("case", CASES)
def test_only_a_quorum_that_would_wait_in_vain_is_called(case: str) -> None:
    replicas, routed, expected = CASES[case]
    request = vote_request(replicas, set(routed))
    assert (request and struct.unpack("<QQQ8s", request)) == expected
