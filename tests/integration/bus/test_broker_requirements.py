"""Tests that an external broker that does not meet the requirements is rejected immediately."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import UsageError
from reknit.bus.bus import Bus
from reknit.bus.connection import Connection
from reknit.deploy.broker_lookup import parse_endpoint
from reknit.deploy.embedded_broker import BrokerCredentials
from support.buses import Broker, PlainServer, joined, numbered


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
