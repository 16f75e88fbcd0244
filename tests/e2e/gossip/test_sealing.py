"""Datagrams: what is sealed can be opened by who has the key, once, and nothing else can."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.gossip.codec import MOST, SEAL, WIDTH, Rejected, Replay, Seal
from reknit.gossip.members import PARTS, Rumour
from reknit.gossip.messages import Ack, Ask, Nack, Packet, Ping, Sync
from reknit.runtime.errors import WireError

numbers = st.integers(0, 2**64 - 1)
names = st.text("abcdefghijklmnopqrstuvwxyz0123456789-", min_size=1, max_size=30)
messages = st.one_of(
    st.builds(Ping, numbers, numbers),
    st.builds(Ack, numbers, numbers),
    st.builds(Ask, numbers, names, names, st.integers(0, 65535)),
    st.builds(Nack, numbers),
    st.builds(Sync, st.lists(numbers, min_size=PARTS, max_size=PARTS).map(tuple), st.booleans()),
)
rumours = st.builds(
    Rumour, names, numbers, st.integers(0, 2**32), st.integers(0, 3), names, st.integers(0, 65535), names
)
packets = st.builds(
    Packet,
    names,
    numbers,
    names,
    st.lists(messages, max_size=2).map(tuple),
    st.lists(rumours, max_size=3).map(tuple),
)


@given(packets)
def test_what_is_sealed_is_opened_and_is_no_longer_than_reckoned(packet: Packet) -> None:
    data = Seal("s").close(packet)
    assert Seal("s").open(data) == packet
    assert len(data) <= packet.size + SEAL


def test_nothing_is_sent_that_is_longer_than_a_datagram() -> None:
    rumour = Rumour("n" * 60, 1, 0, 0, "h" * 60, 1, "b" * 60)
    with pytest.raises(WireError, match=str(MOST)):
        Seal("s").close(Packet("a", 1, "b", (), (rumour,) * 12))


@given(st.integers(0, 10_000), st.integers(0, 7))
def test_one_changed_bit_is_refused(place: int, bit: int) -> None:
    data = bytearray(Seal("s").close(Packet("a", 1, "b", (Ping(1),))))
    data[place % len(data)] ^= 1 << bit
    with pytest.raises(Rejected):
        Seal("s").open(bytes(data))


@given(st.binary(max_size=1500))
def test_garbage_is_refused(data: bytes) -> None:
    with pytest.raises(Rejected):
        Seal("s").open(data)


def test_what_was_opened_before_is_refused() -> None:
    seals, opens = Seal("s"), Seal("s")
    sent = [seals.close(Packet("a", 1, "b", (Ping(i),))) for i in range(3)]
    for i in (2, 0, 1):  # overtaking one another is no fault
        assert opens.open(sent[i]).parts == (Ping(i),)
    for data in sent:
        with pytest.raises(Rejected, match="opened before"):
            opens.open(data)


@given(st.lists(st.integers(0, 3 * WIDTH), max_size=200))
def test_the_window_lets_each_counter_in_once(counters: list[int]) -> None:
    replay, seen, highest = Replay(), set(), -1
    for counter in counters:
        fresh = replay.fresh(b"s", counter)
        assert fresh == (counter not in seen and highest - counter < WIDTH)
        seen.add(counter)
        highest = max(highest, counter)


def test_a_stranger_cannot_open_nor_be_opened() -> None:
    with pytest.raises(Rejected, match="secret"):
        Seal("s").open(Seal("other").close(Packet("a", 1, "b")))
