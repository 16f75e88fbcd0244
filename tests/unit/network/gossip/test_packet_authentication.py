"""A gossip packet is accepted only once, unmodified, and from a sender that has the secret."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit._utils.errors import WireError
from reknit.network.gossip.members import BUCKETS, MemberUpdate
from reknit.network.gossip.packets import (
    MAX_DATAGRAM,
    OVERHEAD,
    REPLAY_WINDOW,
    Ack,
    InvalidDatagramError,
    Nack,
    Packet,
    PacketCodec,
    Ping,
    PingReq,
    ReplayFilter,
    Sync,
)

numbers = st.integers(0, 2**64 - 1)
names = st.text("abcdefghijklmnopqrstuvwxyz0123456789-", min_size=1, max_size=30)
messages = st.one_of(
    st.builds(Ping, numbers, numbers),
    st.builds(Ack, numbers, numbers),
    st.builds(PingReq, numbers, names, names, st.integers(0, 65535)),
    st.builds(Nack, numbers),
    st.builds(
        Sync, st.lists(numbers, min_size=BUCKETS, max_size=BUCKETS).map(tuple), st.booleans()
    ),
)
updates = st.builds(
    MemberUpdate,
    names,
    numbers,
    st.integers(0, 2**32),
    st.integers(0, 3),
    names,
    st.integers(0, 65535),
    names,
)
packets = st.builds(
    Packet,
    names,
    numbers,
    names,
    st.lists(messages, max_size=2).map(tuple),
    st.lists(updates, max_size=3).map(tuple),
)


@given(packets)
def test_packet_round_trips_within_its_estimated_size(packet: Packet) -> None:
    data = PacketCodec("s").encode(packet)
    assert PacketCodec("s").decode(data) == packet
    assert len(data) <= packet.size + OVERHEAD


def test_oversized_packet_is_not_sent() -> None:
    update = MemberUpdate("n" * 60, 1, 0, 0, "h" * 60, 1, "b" * 60)
    with pytest.raises(WireError, match=str(MAX_DATAGRAM)):
        PacketCodec("s").encode(Packet("a", 1, "b", (), (update,) * 12))


@given(st.integers(0, 10_000), st.integers(0, 7))
def test_flipped_bit_is_rejected(place: int, bit: int) -> None:
    data = bytearray(PacketCodec("s").encode(Packet("a", 1, "b", (Ping(1),))))
    data[place % len(data)] ^= 1 << bit
    with pytest.raises(InvalidDatagramError):
        PacketCodec("s").decode(bytes(data))


@given(st.binary(max_size=1500))
def test_garbage_is_rejected(data: bytes) -> None:
    with pytest.raises(InvalidDatagramError):
        PacketCodec("s").decode(data)


def test_replayed_packet_is_rejected() -> None:
    sender, receiver = PacketCodec("s"), PacketCodec("s")
    sent = [sender.encode(Packet("a", 1, "b", (Ping(i),))) for i in range(3)]
    for i in (2, 0, 1):  # Reordering is allowed.
        assert receiver.decode(sent[i]).parts == (Ping(i),)
    for data in sent:
        with pytest.raises(InvalidDatagramError):
            receiver.decode(data)


@given(st.lists(st.integers(0, 3 * REPLAY_WINDOW), max_size=200))
def test_replay_window_accepts_each_counter_once(counters: list[int]) -> None:
    replay, seen, highest = ReplayFilter(), set(), -1
    for counter in counters:
        fresh = replay.accept(b"s", counter)
        assert fresh == (counter not in seen and highest - counter < REPLAY_WINDOW)
        seen.add(counter)
        highest = max(highest, counter)


def test_packet_with_another_secret_is_rejected() -> None:
    with pytest.raises(InvalidDatagramError):
        PacketCodec("s").decode(PacketCodec("other").encode(Packet("a", 1, "b")))
