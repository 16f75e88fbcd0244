"""Tests for the monitor as a process with a real broker: alerts, dashboard and metrics."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from harness.waiting import TIMEOUT
from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint
from reknit.config.settings import MonitorSettings
from reknit.events import Alert, CheckpointFailed, StepsCommitted
from reknit.job.sampling.micro_batch_assignment import split
from reknit.services.monitor.dashboard import server
from reknit.services.monitor.metrics import Sources
from support.buses import Broker, joined, until
from support.services.monitored import RUNS, STUCK, sending_heartbeats, submit_job
from support.services.service_process import ServiceProcess, ready


async def wait_for_readyz(http: httpx.AsyncClient, code: int) -> None:
    """Wait until `/readyz` returns the given status code."""
    for _ in range(1000):
        if (await http.get("/readyz")).status_code == code:
            return
        await asyncio.sleep(0.02)
    raise AssertionError(f"/readyz never returned status {code}")


async def server_sent_events(stream: httpx.Response) -> AsyncIterator[tuple[str, dict[str, Any]]]:
    """Yield the type and data of each server-sent event in the dashboard's stream."""
    kind = ""
    async for line in stream.aiter_lines():
        if line.startswith("event: "):
            kind = line.removeprefix("event: ")
        elif line.startswith("data: "):
            yield kind, json.loads(line.removeprefix("data: "))


async def dashboard_snapshot(ping_reply: dict[str, Any]) -> dict[str, Any]:
    """Return what a newly opened dashboard receives about the latest job."""
    token = await asyncio.to_thread(Path(ping_reply["token_file"]).read_text)
    headers = {"Authorization": f"Bearer {token.strip()}"}
    async with (
        httpx.AsyncClient(headers=headers, timeout=TIMEOUT) as http,
        http.stream("GET", f"http://127.0.0.1:{ping_reply['port']}/stream") as stream,
    ):
        _, snapshot = await anext(server_sent_events(stream))
        return snapshot


@pytest.mark.slow
async def test_alert_is_raised_and_cleared_once_across_monitor_kills(endpoint: Endpoint) -> None:
    received: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["monitor"])

        def states() -> list[tuple[str, str, int]]:
            return [
                (a.alert, a.state, a.number) for r in received if isinstance(a := r.event, Alert)
            ]

        raised, cleared = ("worker-stuck", "raised", 1), ("worker-stuck", "cleared", 1)
        with ServiceProcess("monitor", endpoint) as monitor:
            await submit_job(bus)
            async with sending_heartbeats(bus):
                await bus.publish("j", STUCK)
                await until(lambda: states() == [raised], "the alert")
                assert received[0].id == "alert/j/worker-stuck/b/1/raised"
                for _ in range(2):
                    monitor.kill()
                    monitor.start()
                    await ready(bus, "monitor", monitor.pid)
                    await bus.publish("j", STUCK)
                monitor.kill()
                await bus.publish("j", RUNS)
                monitor.start()
                await until(lambda: states() == [raised, cleared], "the alert to clear")
                await bus.publish("j", CheckpointFailed(checkpoint="c", reason="disk full"))
                await until(lambda: len(states()) == 3, "the next alert")
                assert states() == [raised, cleared, ("checkpoint-failed", "raised", 1)]
                assert monitor.terminate() == 0


async def test_two_monitors_publish_each_alert_once(endpoint: Endpoint) -> None:
    received: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["monitor"])
        with ServiceProcess("monitor", endpoint) as one, ServiceProcess("monitor", endpoint) as two:
            await submit_job(bus)
            for monitor in (one, two):
                await ready(bus, "monitor", monitor.pid)
            for n in range(1, 3):
                await bus.publish("j", STUCK)
                await until(lambda n=n: len(received) == 2 * n - 1, "raised")
                await bus.publish("j", RUNS)
                await until(lambda n=n: len(received) == 2 * n, "cleared")
        assert [(r.event.state, r.event.number) for r in received] == [
            ("raised", 1),
            ("cleared", 1),
            ("raised", 2),
            ("cleared", 2),
        ]


@pytest.mark.slow
async def test_monitor_serves_status_dashboard_metrics_and_health(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    port_file = tmp_path / "port"
    with ServiceProcess("monitor", endpoint, REKNIT_MONITOR_PORT_FILE=str(port_file)) as monitor:
        async with joined(endpoint) as bus, sending_heartbeats(bus):
            await submit_job(bus)
            reply = await ready(bus, "monitor", monitor.pid)
            await until(port_file.exists, "the port file")
            assert int(port_file.read_text()) == reply["port"]
            await bus.publish(
                "j",
                StepsCommitted(
                    run="r1",
                    first=0,
                    last=2,
                    generation=1,
                    ranges=split(4, ["a", "b"]),
                    slots=4,
                    loss=0.5,
                ),
            )
            await bus.publish("j", STUCK)
            status: dict[str, Any] = {}
            while not status.get("alerts") or status["progress"]["loss"] != 0.25:
                status = await dashboard_snapshot(reply)
            assert status["state"] == "degraded"
            assert status["world"]["members"] == ["a", "b"]
            assert status["progress"]["committed"] == 3
            assert status["progress"]["steps"] == 10
            assert {"worker", "phase", "rss", "node"} <= set(status["workers"]["a"])

            async with httpx.AsyncClient(
                base_url=f"http://127.0.0.1:{reply['port']}", timeout=TIMEOUT
            ) as http:
                assert (await http.get("/livez")).status_code == 200
                assert (await http.get("/readyz")).status_code == 200
                page = await http.get("/")
                assert 'src="page/main.js"' in page.text
                assert "default-src 'none'" in page.headers["content-security-policy"]
                assert 'reknit_step{job_name="j"} 3.0' in (await http.get("/metrics")).text
                library = await http.get("/page/vendor/uPlot.esm.js")
                assert library.headers["content-type"].startswith("text/javascript")
                assert (await http.get("/stream?job=j")).status_code == 401
                token_file = Path(reply["token_file"])
                assert token_file.stat().st_mode & 0o077 == 0
                http.headers["Authorization"] = f"Bearer {token_file.read_text().strip()}"
                assert (await http.get("/else")).status_code == 404
                assert (await http.get("/stream?job=other")).status_code == 404
                async with http.stream("GET", "/stream?job=j") as stream:
                    updates = server_sent_events(stream)
                    kind, whole = await anext(updates)
                    assert (kind, whole["jobs"], whole["state"]) == (
                        "whole",
                        {"j": "degraded"},
                        "degraded",
                    )
                    assert whole["workers"]["b"]["stuck"] == "T stopped"
                    await bus.publish("j", RUNS)
                    async for kind, patch in updates:
                        assert kind == "patch"
                        # A patch contains only changed fields.
                        assert "node" not in patch.get("workers", {}).get("b", {})
                        if patch.get("state") == "running":
                            break
                    # An open stream must not delay shutdown.
                    assert await asyncio.to_thread(monitor.terminate) == 0
            # The restarted monitor reuses the port, so open dashboards can reconnect.
            monitor.start()
            assert (await ready(bus, "monitor", monitor.pid))["port"] == reply["port"]


async def test_monitor_is_not_ready_during_broker_outage_and_recovers(
    endpoint: Endpoint, broker: Broker
) -> None:
    received: list[Received] = []
    with ServiceProcess("monitor", endpoint) as monitor:
        async with joined(endpoint) as bus:
            await bus.follow(received.append, job="j", areas=["monitor"])
            reply = await ready(bus, "monitor", monitor.pid)
            await submit_job(bus)
            async with httpx.AsyncClient(
                base_url=f"http://127.0.0.1:{reply['port']}", timeout=TIMEOUT
            ) as http:
                await wait_for_readyz(http, 200)
                broker.kill()
                await wait_for_readyz(http, 503)
                assert (await http.get("/livez")).status_code == 200
                assert (await http.get("/")).status_code == 200
                await asyncio.to_thread(broker.start)
                await wait_for_readyz(http, 200)
            await bus.publish("j", STUCK)
            await until(lambda: any(r.event.alert == "worker-stuck" for r in received), "the alert")


async def test_monitor_runs_without_dashboard_when_port_is_in_use(
    endpoint: Endpoint, capfd: pytest.CaptureFixture[str]
) -> None:
    received: list[Received] = []
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        async with joined(endpoint) as bus:
            await bus.follow(received.append, job="j", areas=["monitor"])
            with ServiceProcess("monitor", endpoint, REKNIT_MONITOR_PORT=str(port)) as monitor:
                reply = await ready(bus, "monitor", monitor.pid)
                assert "port" not in reply
                await submit_job(bus)
                await bus.publish("j", STUCK)
                await until(lambda: any(r.event.alert == "worker-stuck" for r in received), "alert")
    assert f"cannot listen on 127.0.0.1:{port}" in (stderr := capfd.readouterr().err)
    assert "REKNIT_MONITOR_PORT" in stderr


async def test_port_in_use_is_logged_once_and_bound_when_free(
    endpoint: Endpoint, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors: list[str] = []
    port_file = tmp_path / "port"
    attempts = iter(range(1000))
    monkeypatch.setattr(server, "BIND_RETRY_SECONDS", 0.001)
    monkeypatch.setattr(
        server,
        "_log",
        SimpleNamespace(error=lambda *_, **fields: errors.append(fields["reason"]), info=Mock()),
    )
    monkeypatch.setattr(
        server, "listen", lambda *place, listen=server.listen: (next(attempts), listen(*place))[1]
    )
    address: dict[str, Any] = {}
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        settings = MonitorSettings(monitor_port=port, monitor_token_file=str(tmp_path / "token"))
        monkeypatch.setenv("REKNIT_MONITOR_PORT_FILE", str(port_file))
        async with server.serving(Sources(dict, None), settings, address, secured=False):
            await until(lambda: next(attempts) > 20, "repeated bind attempts")
            assert len(errors) == 1
            assert port_file.read_text().startswith(
                f"cannot listen on 127.0.0.1:{port}: Address already in use; set "
            )
            holder.close()
            await until(lambda: address.get("port") == port, "the dashboard to start")
            assert port_file.read_text() == f"{port}\n"


async def test_crash_of_the_dashboard_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = MonitorSettings(monitor_token_file=str(tmp_path / "token"))
    log = Mock()
    error = RuntimeError("unexpected")
    monkeypatch.setattr(server, "_log", log)
    monkeypatch.setattr(server, "listen", Mock(side_effect=error))
    async with server.serving(Sources(dict, None), settings, {}, secured=False):
        await until(lambda: log.error.called, "the log message")
    assert log.error.call_args.kwargs["exc_info"] is error
