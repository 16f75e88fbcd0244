"""When the brokers that store the log should elect a leader at once, and the message that makes them. Pure.

They would wait 4 to 9 s for a leader that is dead. But one that refuses a RequestVote of a new term, as its own log
is longer, stands for election within 0.8 s (nats-server's raft.go; no public interface). Raft is safe under any such
request: the answers go to us, so no candidate counts them.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Sequence

import msgspec


class Peer(msgspec.Struct, frozen=True):
    """Another broker of a Raft group."""

    name: str


class Replica(msgspec.Struct, frozen=True, kw_only=True):
    """One broker's view of a Raft group, as RAFTZ tells it."""

    id: str
    quorum_needed: int
    term: int
    pterm: int  # term and index of its last entry
    pindex: int
    peers: dict[str, Peer]  # by id
    leader: str = ""
    voted_for: str = ""


def vote_request(replicas: Sequence[Replica], routed: Collection[str]) -> bytes | None:
    """Return the RequestVote to send; None if there may be a leader, one is being elected, or none can be.

    `replicas` are those that have answered, `routed` the names of all brokers that any broker has a route to.
    """
    if not replicas or any(one.leader == one.id or len(replicas) < one.quorum_needed for one in replicas):
        return None
    names = {key: peer.name for one in replicas for key, peer in one.peers.items()}
    silent = names.keys() - {one.id for one in replicas}
    if not names or any(names[key] in routed for key in silent):  # only slow, and it may lead
        return None
    term = max(one.term for one in replicas)
    # By the last entry: older versions still name the dead leader in the term that a call has begun.
    waiting = any(one.leader and one.pterm == term for one in replicas)
    split = all(one.voted_for for one in replicas)
    if not (waiting or split):
        return None
    # Those that lag grant this, and so do not stand for an election that they would lose.
    last = [(0, 0), *sorted({(one.pterm, one.pindex) for one in replicas})][-2]
    # In the name of a real peer: some versions take an unknown candidate into the group.
    return struct.pack("<QQQ8s", term + 1, *last, min(silent or names).encode())
