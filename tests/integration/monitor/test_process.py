"""The monitor as a process over a real broker: alerts, status answer, page, figures, webhook."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette

from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint
from reknit.config.settings import MonitorSettings
from reknit.events import Alert, CheckpointFailed, StepsCommitted
from reknit.sampling.micro_batch_assignment import split
from reknit.services.monitor.dashboard import server
from support.buses import Broker, joined, until
from support.services.monitored import RUNS, STUCK, beating, begin
from support.services.service_process import ServiceProcess, ready


async def answers(http: httpx.AsyncClient, code: int) -> None:
    """Return once `/readyz` answers with this code."""
    for _ in range(1000):
        if (await http.get("/readyz")).status_code == code:
            return
        await asyncio.sleep(0.02)
    raise AssertionError(f"/readyz did not answer {code}")


async def told(stream: httpx.Response) -> AsyncIterator[tuple[str, dict[str, Any]]]:
    """What the page is sent: kind and content."""
    kind = ""
    async for line in stream.aiter_lines():
        if line.startswith("event: "):
            kind = line.removeprefix("event: ")
        elif line.startswith("data: "):
            yield kind, json.loads(line.removeprefix("data: "))


async def test_killed_in_the_middle_it_raises_and_clears_once(endpoint: Endpoint) -> None:
    heard: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(heard.append, job="j", areas=["monitor"])

        def states() -> list[tuple[str, str, int]]:
            return [(a.alert, a.state, a.number) for r in heard if isinstance(a := r.event, Alert)]

        raised, cleared = ("worker-stuck", "raised", 1), ("worker-stuck", "cleared", 1)
        with ServiceProcess("monitor", endpoint) as monitor:
            await begin(bus)
            async with beating(bus):
                await bus.publish("j", STUCK)
                await until(lambda: states() == [raised], "the alert")
                assert heard[0].id == "alert/j/worker-stuck/b/1/raised"
                for _ in range(2):
                    monitor.kill()
                    monitor.start()
                    await ready(bus, "monitor", monitor.pid)
                    await bus.publish("j", STUCK)
                monitor.kill()
                await bus.publish("j", RUNS)
                monitor.start()
                await until(lambda: states() == [raised, cleared], "that it is over")
                await bus.publish("j", CheckpointFailed(checkpoint="c", reason="disk full"))
                await until(lambda: len(states()) == 3, "the next alert")
                assert states() == [raised, cleared, ("checkpoint-failed", "raised", 1)]
                assert monitor.terminate() == 0


async def test_two_monitors_say_each_thing_once(endpoint: Endpoint) -> None:
    heard: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(heard.append, job="j", areas=["monitor"])
        with ServiceProcess("monitor", endpoint) as one, ServiceProcess("monitor", endpoint) as two:
            await begin(bus)
            for monitor in (one, two):
                await ready(bus, "monitor", monitor.pid)
            for n in range(1, 3):
                await bus.publish("j", STUCK)
                await until(lambda n=n: len(heard) == 2 * n - 1, "raised")
                await bus.publish("j", RUNS)
                await until(lambda n=n: len(heard) == 2 * n, "cleared")
        assert [(r.event.state, r.event.number) for r in heard] == [
            ("raised", 1),
            ("cleared", 1),
            ("raised", 2),
            ("cleared", 2),
        ]


async def test_status_page_figures_and_health(endpoint: Endpoint, tmp_path: Path) -> None:
    port_file = tmp_path / "port"
    with ServiceProcess("monitor", endpoint, REKNIT_MONITOR_PORT_FILE=str(port_file)) as monitor:
        async with joined(endpoint) as bus, beating(bus):
            await begin(bus)
            answer = await ready(bus, "monitor", monitor.pid)
            await until(port_file.exists, "the port file")
            assert int(port_file.read_text()) == answer["port"]
            await bus.publish(
                "j",
                StepsCommitted(run="r1", first=0, last=2, generation=1, ranges=split(4, ["a", "b"]), slots=4, loss=0.5),
            )
            await bus.publish("j", STUCK)
            status: dict[str, Any] = {}
            while status.get("alerts", []) == [] or status["progress"]["loss"] != 0.25:
                status = json.loads(await bus.request("monitor", "status", b"j"))
            assert status["state"] == "degraded"
            assert status["world"]["members"] == ["a", "b"]
            assert status["progress"]["committed"] == 3
            assert status["progress"]["steps"] == 10
            assert {"worker", "phase", "step", "rate", "rss", "loss", "node"} <= set(status["workers"][0])
            unknown = json.loads(await bus.request("monitor", "status", b"other"))
            assert unknown == {"job": "other", "state": "unknown", "known": ["j"]}

            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{answer['port']}") as http:
                assert (await http.get("/livez")).status_code == 200
                assert (await http.get("/readyz")).status_code == 200
                page = await http.get("/")
                assert 'src="page/main.js"' in page.text
                assert "default-src 'none'" in page.headers["content-security-policy"]
                assert 'reknit_step{job_name="j"} 3.0' in (await http.get("/metrics")).text
                library = await http.get("/page/vendor/uPlot.esm.js")
                assert library.headers["content-type"].startswith("text/javascript")
                assert (await http.get("/else")).status_code == 404
                async with http.stream("GET", "/stream?job=j") as stream:
                    said = told(stream)
                    kind, whole = await anext(said)
                    assert (kind, whole["jobs"], whole["state"]) == ("whole", {"j": "degraded"}, "degraded")
                    assert whole["workers"]["b"]["stuck"] == "T stopped"
                    await bus.publish("j", RUNS)
                    async for kind, patch in said:
                        assert kind == "patch"
                        assert "node" not in patch.get("workers", {}).get("b", {})  # only what is new
                        if patch.get("state") == "running":
                            break
                    # an open stream does not hold up the end
                    assert await asyncio.to_thread(monitor.terminate) == 0
            monitor.start()  # pages that are open find the next one where this one was
            assert (await ready(bus, "monitor", monitor.pid))["port"] == answer["port"]


async def test_it_is_not_ready_while_the_broker_is_away_and_hears_again_afterwards(
    endpoint: Endpoint, broker: Broker
) -> None:
    heard: list[Received] = []
    with ServiceProcess("monitor", endpoint) as monitor:
        async with joined(endpoint) as bus:
            await bus.follow(heard.append, job="j", areas=["monitor"])
            answer = await ready(bus, "monitor", monitor.pid)
            await begin(bus)
            async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{answer['port']}") as http:
                await answers(http, 200)
                broker.kill()
                await answers(http, 503)
                assert (await http.get("/livez")).status_code == 200
                assert (await http.get("/")).status_code == 200
                await asyncio.to_thread(broker.start)
                await answers(http, 200)
            await bus.publish("j", STUCK)
            await until(lambda: any(r.event.alert == "worker-stuck" for r in heard), "the alert")


async def test_a_taken_port_is_named_and_the_monitor_works_without_a_page(
    endpoint: Endpoint, capfd: pytest.CaptureFixture[str]
) -> None:
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        async with joined(endpoint) as bus:
            with ServiceProcess("monitor", endpoint, REKNIT_MONITOR_PORT=str(port)) as monitor:
                answer = await ready(bus, "monitor", monitor.pid)
                assert "port" not in answer
                await begin(bus)
                assert json.loads(await bus.request("monitor", "status", b"j"))["job"] == "j"
    assert f"cannot listen on 127.0.0.1:{port}" in (said := capfd.readouterr().err)
    assert "REKNIT_MONITOR_PORT" in said


async def test_a_taken_port_is_said_once_and_served_when_it_is_free(
    endpoint: Endpoint, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said: list[str] = []
    told = tmp_path / "port"
    tries = iter(range(1000))
    monkeypatch.setattr(server, "BIND_AGAIN", 0.001)
    monkeypatch.setattr(
        server, "_log", SimpleNamespace(error=lambda *_, **about: said.append(about["reason"]), info=print)
    )
    monkeypatch.setattr(server, "listen", lambda *place, listen=server.listen: (next(tries), listen(*place))[1])
    heard: list[int] = []
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", 0))
        holder.listen()
        port = holder.getsockname()[1]
        settings = MonitorSettings(monitor_port=port, monitor_port_file=str(told))
        async with server.serving(Starlette(), settings, lambda _address, port: heard.append(port)):
            await until(lambda: next(tries) > 20, "many tries")
            assert len(said) == 1
            assert told.read_text().startswith(f"cannot listen on 127.0.0.1:{port}: Address already in use; set ")
            holder.close()
            await until(lambda: heard == [port], "the page")
            assert told.read_text() == f"{port}\n"
