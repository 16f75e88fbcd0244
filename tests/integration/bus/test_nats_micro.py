"""Services answer as NATS asks (`$SRV`), so that `reknit status --services` and `nats micro ls` find them."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path

import pytest
from nats.micro.service import ServiceInfo, ServicePing, ServiceStats

from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from support.buses import Broker, PlainServer, joined, until


async def comes(bus: Bus) -> dict[str, object]:
    """The one service that answers."""
    end = time.monotonic() + 30
    while not (found := await bus.micro.ask(0.2)):
        assert time.monotonic() < end, "nobody answers"
    (said,) = found.values()
    return said


async def test_a_broker_that_forbids_it_holds_up_nobody(tmp_path: Path) -> None:
    def forbid(config: dict[str, object]) -> None:
        accounts = config["accounts"]
        assert isinstance(accounts, dict)
        accounts["REKNIT"]["users"][0]["permissions"] = {"subscribe": {"deny": ["$SRV.>"]}}

    server = PlainServer(tmp_path / "broker", forbid)
    try:
        async with joined(server.start()) as bus:
            bus.micro.announce("probe", "answers", lambda: ("passing", ""), {})
            await asyncio.sleep(0.2)
            assert await bus.micro.ask(0.2) == {}
            assert bus.connected
    finally:
        server.stop()


async def test_services_answer_as_nats_asks(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:

        async def answer(question: bytes) -> bytes:
            if question == b"bad":
                raise ValueError("no such thing")
            return question

        await bus.serve("probe", "echo", answer)
        health = ["passing", "1 job at work"]
        about = {"jobs": 3, "http": "http://[::1]:80"}
        bus.micro.announce("probe", "answers", lambda: (health[0], health[1]), about)
        ping = ServicePing.from_dict(await comes(other))
        assert (ping.name, ping.metadata["health"], ping.metadata["address"]) == (
            "reknit-probe",
            "passing",
            about["http"],
        )
        health[:] = "warning", "bad input"
        assert ServicePing.from_dict(await comes(other)).metadata["reason"] == "bad input", "as it is now"
        await other.request("probe", "echo", b"x")
        with pytest.raises(Exception, match="no such thing"):
            await other.request("probe", "echo", b"bad")
        connection = other._connection
        info = ServiceInfo.from_dict(json.loads((await connection.request("$SRV.INFO.reknit-probe")).data))
        assert info.description == "answers"
        assert [e.subject for e in info.endpoints] == ["reknit-svc.probe.echo"]
        answered = await connection.request(f"$SRV.STATS.reknit-probe.{ping.id}")
        stats = ServiceStats.from_dict(json.loads(answered.data))
        (echo,) = stats.endpoints
        assert (echo.num_requests, echo.num_errors) == (2, 1)
        assert echo.data is not None
        assert echo.data.items() >= about.items()
        assert echo.data["rss"] > 0
        assert echo.last_error is not None
        assert "no such thing" in echo.last_error
        assert echo.processing_time > 0


async def test_answers_outlive_a_restart_of_the_broker(broker: Broker, endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        bus.micro.announce("probe", "answers", lambda: ("passing", ""), {})
        before = await comes(other)
        broker.kill()
        await until(lambda: not bus.connected and not other.connected)
        broker.start()
        await until(lambda: bus.connected and other.connected)
        assert (await comes(other))["id"] == before["id"]
