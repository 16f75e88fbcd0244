"""Tests that an external broker is rejected immediately, or else that its limits lose nothing."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import msgspec
import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import ReknitError, UsageError
from reknit.bus.bus import Bus
from reknit.bus.connection import Connection
from reknit.bus.jetstream import call
from reknit.deploy.broker_lookup import parse_endpoint
from reknit.deploy.embedded_broker import BrokerCredentials
from reknit.events import ResultsPublished, ShardResult
from support.buses import Broker, PlainServer, joined, limited_broker, numbered, numbers, until


def without_jetstream(config: dict[str, object]) -> None:
    del config["jetstream"]
    config["accounts"]["REKNIT"].pop("jetstream")  # type: ignore[index]


def without_jetstream_for_account(config: dict[str, object]) -> None:
    config["accounts"]["REKNIT"].pop("jetstream")  # type: ignore[index]


@pytest.mark.parametrize("make", [without_jetstream, without_jetstream_for_account])
async def test_broker_without_jetstream_is_rejected(tmp_path: Path, make: object) -> None:
    server = PlainServer(tmp_path / "store", make)  # type: ignore[arg-type]
    try:
        with pytest.raises(UsageError, match="JetStream is disabled") as raised:
            await asyncio.wait_for(
                Bus.connect(server.start(), source="t", timeout=2 * TIMEOUT), TIMEOUT
            )
        assert "--jetstream" in raised.value.hint
    finally:
        server.stop()


async def test_outdated_broker_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = PlainServer(tmp_path / "store", without_jetstream)
    monkeypatch.setattr(Connection, "server", {"version": "2.9.4"})
    try:
        with pytest.raises(UsageError, match=r"2\.9\.4.*2\.10\.0"):
            await Bus.connect(server.start(), source="t", timeout=30.0)
    finally:
        server.stop()


async def test_non_ascii_credentials_are_supported(tmp_path: Path) -> None:
    unusual = BrokerCredentials(
        server_name="s", user="jürg", password='pä"ß$ 1', system_user="sys", system_password="ü"
    )
    broker = Broker(tmp_path / "größe", credentials=unusual)
    try:
        url = broker.start().url.removeprefix("nats://")
        async with joined(parse_endpoint(f"nats://j%C3%BCrg:p%C3%A4%22%C3%9F%24%201@{url}")) as bus:
            assert await bus.publish("j", numbered(1)) == 1
    finally:
        broker.stop()


@pytest.mark.slow
async def test_credentials_in_an_endpoints_url_are_decoded(tmp_path: Path) -> None:
    with limited_broker(tmp_path, account={"users": [{"user": "u", "password": "a/b+c"}]}) as plain:
        url = plain.url.replace("://", "://u:a%2Fb%2Bc@")
        async with joined(msgspec.structs.replace(plain, url=url, user="", password="")) as bus:
            assert await bus.publish("j", numbered(1)) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"max_payload": 1 << 20}, "1048576 bytes, but 8 MB"),
        ({"account": {"limits": {"max_payload": 1 << 20}}}, "1048576 bytes, but 8 MB"),
        ({"account": {"jetstream": {"max_streams": 2}}}, "allow the account three streams"),
    ],
)
async def test_broker_with_insufficient_limits_is_rejected(tmp_path, limits, message) -> None:
    with limited_broker(tmp_path, **limits) as endpoint, pytest.raises(UsageError, match=message):
        await Bus.connect(endpoint, source="t", timeout=TIMEOUT)


@pytest.mark.slow
@pytest.mark.parametrize(
    "limits",
    [
        {"max_file": 10 << 30, "disk_max_stream_bytes": 1 << 30},
        {"max_file": 1 << 30, "max_bytes_required": True},
        {"disk_max_stream_bytes": 100 << 20, "max_bytes_required": True, "max_streams": 3},
    ],
)
async def test_streams_fit_into_the_limits_of_the_account(tmp_path, limits) -> None:
    with limited_broker(tmp_path, account={"jetstream": limits}) as endpoint:
        async with joined(endpoint) as bus:
            assert await bus.publish("j", numbered(1)) == 1


@pytest.mark.slow
async def test_headers_count_toward_the_size_of_a_message(tmp_path: Path) -> None:
    headers = {"name": "välue"}
    room = 8_000_000 - len("NATS/1.0\r\nname: välue\r\n\r\n".encode())
    with limited_broker(tmp_path, max_payload=8_000_000) as endpoint:
        async with joined(endpoint) as bus:
            connection, client_id = bus._connection, bus.client_id
            await connection.publish("large", bytes(room), headers=headers)
            with pytest.raises(ReknitError, match="8000001 bytes on large exceeds"):
                await connection.publish("large", bytes(room + 1), headers=headers)
            await connection.round_trip(TIMEOUT)
            assert bus.client_id == client_id


@pytest.mark.slow
async def test_posted_event_waits_while_the_account_is_full(tmp_path: Path) -> None:
    large = ResultsPublished("r", "l", "w", 1, (ShardResult(0, 1, os.urandom(3 << 20)),))
    with limited_broker(tmp_path, account={"jetstream": {"max_file": 5 << 20}}) as endpoint:
        async with joined(endpoint) as bus:
            first = await bus.publish("old", large)
            bus.post("j", large)
            bus.post("j", numbered(1))
            await until(lambda: bus.dropped or bus._event_log._rejections_when_full, "a rejection")
            await call(bus._connection, f"STREAM.MSG.DELETE.{bus.event_log_id}", {"seq": first})
            assert await bus.flush(TIMEOUT)
            assert [each.event for each in await bus.backlog(job="j", areas=["results"])] == [large]
            assert numbers(await bus.backlog(job="j")) == [1]
