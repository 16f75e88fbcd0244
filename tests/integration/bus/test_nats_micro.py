"""Tests for the NATS services API (`$SRV`), which `reknit status --services` and `nats micro ls`
use.
"""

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


async def discover(bus: Bus) -> dict[str, object]:
    """Wait until a service replies to discovery, and return its reply."""
    end = time.monotonic() + 30
    while not (found := await bus.micro.ask(0.2)):
        assert time.monotonic() < end, "no service replied"
    (service,) = found.values()
    return service


async def test_client_keeps_working_when_services_api_is_forbidden(tmp_path: Path) -> None:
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


async def test_service_implements_nats_services_api(endpoint: Endpoint) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:

        async def handler(request: bytes) -> bytes:
            if request == b"bad":
                raise ValueError("no such thing")
            return request

        await bus.serve("probe", "echo", handler)
        health = ["passing", "1 active job"]
        details = {"jobs": 3, "http": "http://[::1]:80"}
        bus.micro.announce("probe", "answers", lambda: (health[0], health[1]), details)
        ping = ServicePing.from_dict(await discover(other))
        assert (ping.name, ping.metadata["health"], ping.metadata["address"]) == (
            "reknit-probe",
            "passing",
            details["http"],
        )
        health[:] = "warning", "bad input"
        assert ServicePing.from_dict(await discover(other)).metadata["reason"] == "bad input", (
            "the health must be evaluated on each request"
        )
        await other.request("probe", "echo", b"x")
        with pytest.raises(Exception, match="no such thing"):
            await other.request("probe", "echo", b"bad")
        connection = other._connection
        info = ServiceInfo.from_dict(
            json.loads((await connection.request("$SRV.INFO.reknit-probe")).data)
        )
        assert info.description == "answers"
        assert [e.subject for e in info.endpoints] == ["reknit-svc.probe.echo"]
        reply = await connection.request(f"$SRV.STATS.reknit-probe.{ping.id}")
        stats = ServiceStats.from_dict(json.loads(reply.data))
        (echo,) = stats.endpoints
        assert (echo.num_requests, echo.num_errors) == (2, 1)
        assert echo.data is not None
        assert echo.data.items() >= details.items()
        assert echo.data["rss"] > 0
        assert echo.last_error is not None
        assert "no such thing" in echo.last_error
        assert echo.processing_time > 0


async def test_service_is_discoverable_after_broker_restart(
    broker: Broker, endpoint: Endpoint
) -> None:
    async with joined(endpoint) as bus, joined(endpoint) as other:
        bus.micro.announce("probe", "answers", lambda: ("passing", ""), {})
        before = await discover(other)
        broker.kill()
        await until(lambda: not bus.connected and not other.connected)
        broker.start()
        await until(lambda: bus.connected and other.connected)
        assert (await discover(other))["id"] == before["id"]
