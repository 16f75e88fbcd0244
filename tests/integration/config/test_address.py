"""Tests for parsing and formatting network addresses."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit._utils.errors import UsageError
from reknit.config.hosts import join, split
from reknit.config.sockets import family_of
from reknit.deploy.embedded_broker import Broker
from reknit.deploy.local_addresses import route_to
from support.ipv6 import has_ipv6

EXAMPLES = [
    ("127.0.0.1:80", ("127.0.0.1", 80)),
    ("node-7.example.org:4222", ("node-7.example.org", 4222)),
    ("[::1]:65535", ("::1", 65535)),
    ("[fe80::1%eth0]:7", ("fe80::1%eth0", 7)),
]


@pytest.mark.parametrize(("text", "address"), EXAMPLES)
def test_address_examples_round_trip(text: str, address: tuple[str, int]) -> None:
    assert split(text) == address
    assert join(*address) == text


@pytest.mark.parametrize(
    "text",
    [
        "",
        "h",
        "::1",
        "[::1]",
        ":80",
        "h:",
        "h:x",
        "h:0",
        "h:65536",
        "h:-1",
        "[::1",
        "[::1]80",
        "[::1]:",
        "[h]:80",
        "a b:8",
    ],
)
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="invalid address"):
        split(text)


hosts = st.one_of(
    st.from_regex(r"[a-z0-9][a-z0-9.-]{0,30}", fullmatch=True),
    st.ip_addresses(v=4).map(str),
    st.ip_addresses(v=6).map(str),
)


@given(hosts, st.integers(1, 65535))
def test_arbitrary_address_round_trips(host: str, port: int) -> None:
    assert split(join(host, port)) == (host, port)


def test_address_family_matches_host() -> None:
    assert family_of("127.0.0.1") == socket.AF_INET
    assert family_of("::1") == socket.AF_INET6
    assert family_of("localhost") in {socket.AF_INET, socket.AF_INET6}


ipv6 = pytest.mark.skipif(not has_ipv6(), reason="no IPv6 loopback here")


@pytest.mark.parametrize("host", ["127.0.0.1", pytest.param("::1", marks=ipv6)])
def test_local_address_is_on_route_to_broker(host: str) -> None:
    assert route_to(f"nats://{join(host, 4222)}") == host


def test_unresolvable_broker_falls_back_to_loopback() -> None:
    assert route_to("nats://no-such-host.invalid:4222") == "127.0.0.1"


@ipv6
def test_broker_listens_on_ipv6(tmp_path: Path) -> None:
    broker = Broker(tmp_path / "store", host="::1")
    try:
        endpoint = broker.start()
        assert endpoint.url.startswith("nats://[::1]:")
    finally:
        broker.stop()
