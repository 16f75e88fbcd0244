"""Tests for how commands and the monitor notice a missing service on a real broker."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint, to_env
from reknit.deploy.service_health import SERVICES, check_services
from support.buses import Broker, joined, until
from support.services.monitored import sending_heartbeats, submit_job
from support.services.service_process import ServiceProcess


@pytest.mark.slow
async def test_frozen_broker_is_not_taken_for_missing_services(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        os.kill(broker.pid, signal.SIGSTOP)
        try:
            assert await check_services(bus) == {}
        finally:
            os.kill(broker.pid, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["alerts", "status", "status --services", "report"])
async def test_command_names_missing_services(
    endpoint: Endpoint, tmp_path: Path, command: str
) -> None:
    endpoint_file = tmp_path / "endpoint.json"
    endpoint_file.write_text(to_env(endpoint))
    async with joined(endpoint) as bus, sending_heartbeats(bus):
        await submit_job(bus)
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "reknit", *command.split(), "--nats", endpoint_file),
            env=os.environ | {"REKNIT_HOME": str(tmp_path / "home")},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()

    assert process.returncode == 0, output
    assert b"no active alerts" not in output
    for name in SERVICES:
        assert f"the {name} service is not responding" in output.decode()


@pytest.mark.slow
async def test_monitor_raises_and_clears_alert_for_missing_service(endpoint: Endpoint) -> None:
    received: list[Received] = []

    def subjects(state: str) -> set[str]:
        alerts = [item.event for item in received if item.event.alert == "service-missing"]
        return {alert.subject for alert in alerts if alert.state == state}

    async with joined(endpoint) as bus, sending_heartbeats(bus):
        await bus.follow(received.append, job="j", areas=["monitor"])
        await submit_job(bus)
        with ServiceProcess("monitor", endpoint):
            others = set(SERVICES) - {"monitor"}
            await until(lambda: subjects("raised") == others, "the alerts", timeout=120)
            with ServiceProcess("shards", endpoint):
                await until(lambda: subjects("cleared") == {"shards"}, "the clear", timeout=120)
