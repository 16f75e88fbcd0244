"""Tests for the service runner, which applies a reducer to the event log, in process and in
subprocesses.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from nats.micro.service import ServiceInfo, ServicePing

from harness.waiting import TIMEOUT
from reknit import telemetry
from reknit.bus.bus import Bus, Received
from reknit.bus.reducer_types import (
    Decision,
    Disconnected,
    Publication,
    ReducerInput,
    Tick,
)
from reknit.bus.service import Runner, Service
from reknit.config.child_process_env import ENDPOINT, Endpoint, to_env
from reknit.events import (
    JobFinished,
    JobScaled,
    JobSubmitted,
    NodeHeartbeat,
    TargetsSet,
    WorldChanged,
)
from support.buses import Broker, joined, numbered, numbers, until


@dataclasses.dataclass(frozen=True)
class Counted:
    """State of a test reducer that publishes one membership change per JobScaled event."""

    wanted: int = 0
    worlds: int = 0
    last: int = 0


def count(state: Counted, item: ReducerInput) -> Decision[Counted]:
    """Publish the next missing membership change on each tick.

    Like all reducers, this is level-triggered.
    """
    event = item.event
    if isinstance(event, JobScaled):
        if event.workers == 13:
            raise ValueError("unlucky")
        return Decision(dataclasses.replace(state, wanted=state.wanted + 1))
    if isinstance(event, WorldChanged):
        return Decision(dataclasses.replace(state, worlds=event.generation, last=item.seq))
    if isinstance(event, Tick) and state.worlds < state.wanted:
        number = state.worlds + 1
        world = WorldChanged(generation=number, run="r", status="running")
        root, error = ("", "") if number % 2 else ("world.even", "even generation")
        out = Publication(world, f"world/{number}", state.last, new_trace=root, error=error)
        return Decision(state, (out,), reason=f"event {number} was received")
    return Decision(state)


_SERVICE = f"""
import asyncio, sys
sys.path.insert(0, {str(Path(__file__).parents[2])!r})
import importlib.util
spec = importlib.util.spec_from_file_location("counting", {__file__!r})
counting = importlib.util.module_from_spec(spec)
sys.modules["counting"] = counting
spec.loader.exec_module(counting)
from reknit.bus.service import Service, run_service
first = lambda job: counting.Counted()
service = Service(
    name="membership", about="counts", initial=first, decide=counting.count, tick=0.02
)
asyncio.run(run_service(service))
"""


def start_service(endpoint: Endpoint, **env: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-c", _SERVICE],
        env={**os.environ, ENDPOINT: to_env(endpoint), **env},
        stderr=subprocess.PIPE,
    )


@contextlib.asynccontextmanager
async def running(
    endpoint: Endpoint,
    decide: Callable[[Any, ReducerInput], Decision[Any]],
    **more: Any,
) -> AsyncIterator[Runner[Any]]:
    """Run a service runner in this process and stop it on exit."""
    bus = await Bus.connect(endpoint, source="service")
    service = Service(
        name="service", about="", initial=lambda job: (), decide=decide, **{"tick": 0.02, **more}
    )
    runner: Runner[Any] = Runner(service, bus)
    ended = asyncio.Event()
    task = asyncio.create_task(runner.run(ended))
    try:
        await until(lambda: runner.ready or task.done(), "the runner to start")
        yield runner
    finally:
        ended.set()
        await asyncio.wait_for(task, TIMEOUT)
        await bus.close()


async def ready(bus: Bus) -> dict[str, Any]:
    while True:
        reply: dict[str, Any] = json.loads(await bus.request("membership", "ping", timeout=TIMEOUT))
        if reply["ready"]:
            return reply
        await asyncio.sleep(0.02)


def generations(received: list[Received]) -> list[int]:
    return [r.event.generation for r in received if isinstance(r.event, WorldChanged)]


@pytest.mark.slow
async def test_decisions_are_published_once_across_service_and_broker_restarts(
    broker: Broker,
) -> None:
    """Each decision is published exactly once, no matter when a service is killed."""
    services = [start_service(broker.endpoint) for _ in range(2)]
    try:
        async with joined(broker.endpoint) as bus:
            received: list[Received] = []
            await bus.follow(received.append)
            reply = await ready(bus)
            assert reply["service"] == "membership"
            assert reply["pid"] in [s.pid for s in services]
            for n in range(100, 110):
                await bus.publish("j", numbered(n))
            await until(lambda: len(generations(received)) >= 3, "three generations")
            services[0].kill()
            for n in range(110, 115):
                await bus.publish("j", numbered(n))
            await until(lambda: len(generations(received)) == 15, "all generations")
            services[1].kill()
            for n in range(115, 120):  # No service is running at this point.
                await bus.publish("j", numbered(n))
            services.append(start_service(broker.endpoint))
            await until(lambda: len(generations(received)) == 20, "all generations")
            broker.kill()
            bus.post("j", numbered(200))
            broker.start()
            await until(
                lambda: len(generations(received)) == 21, "the generation after the broker restart"
            )
            assert generations(received) == list(range(1, 22))
            assert received == await bus.backlog()
            services[2].send_signal(signal.SIGTERM)
            assert await asyncio.to_thread(services[2].wait, 20) == 0
    finally:
        for service in services:
            service.kill()
            service.communicate()


async def test_reducer_error_in_one_job_does_not_stop_service(endpoint: Endpoint) -> None:
    service = start_service(endpoint)
    try:
        async with joined(endpoint) as bus:
            received: list[Received] = []
            await bus.follow(received.append)
            await bus.publish("bad", numbered(13))
            await bus.publish("good", numbered(1))
            await until(lambda: generations(received) == [1], "the healthy job's membership change")
            assert received[-1].job == "good"
            reply = await ready(bus)
            assert reply["errors"] >= 1
            assert reply["jobs"] == ["bad", "good"]
            await bus.publish("bad", numbered(14))
            await until(
                lambda: len(generations(received)) == 2, "the failing job's membership change"
            )
    finally:
        service.terminate()
        _, err = service.communicate(timeout=TIMEOUT)
    stderr_text = err.decode()
    assert service.returncode == 0
    assert "job=bad" in stderr_text
    assert "ValueError: unlucky" in stderr_text
    assert "event 1 was received  job=good" in stderr_text


def test_missing_endpoint_is_reported() -> None:
    env = {k: v for k, v in os.environ.items() if k != ENDPOINT}
    done = subprocess.run(
        [sys.executable, "-c", _SERVICE], env=env, capture_output=True, text=True, check=False
    )
    assert done.returncode != 0
    assert f"{ENDPOINT} is not set" in done.stderr


async def test_service_exits_on_sigterm_during_broker_outage(broker: Broker) -> None:
    service = start_service(broker.endpoint)
    try:
        async with joined(broker.endpoint) as bus:
            await ready(bus)
        broker.kill()
        service.terminate()
        assert await asyncio.to_thread(service.wait, TIMEOUT) == 0
    finally:
        service.kill()
        service.communicate()


async def test_replay_is_not_live_and_publishes_nothing(endpoint: Endpoint) -> None:
    inputs: list[ReducerInput] = []

    def reducer(state: Any, item: ReducerInput) -> Decision[Any]:
        inputs.append(item)
        if isinstance(item.event, JobScaled):
            return Decision(
                state, (Publication(WorldChanged(generation=1, run="r", status="running"), id="w"),)
            )
        return Decision(state)

    async with joined(endpoint) as bus:
        for n in range(3):
            await bus.publish("j", numbered(n), id=f"n{n}")
        async with running(endpoint, reducer):
            replayed = [t for t in inputs if not isinstance(t.event, Tick)]
            assert [t.live for t in replayed] == [False] * 3
            assert [(t.seq, t.id) for t in replayed] == [(n + 1, f"n{n}") for n in range(3)]
            await until(lambda: any(isinstance(t.event, Tick) for t in inputs), "a tick")
            assert all(t.live for t in inputs if isinstance(t.event, Tick))
            assert len(await bus.backlog()) == 3
            await bus.publish("j", numbered(9))
            await until(
                lambda: inputs[-1].live and any(isinstance(t.event, WorldChanged) for t in inputs),
                "the membership change",
            )
        assert len(await bus.backlog()) == 5


async def test_pending_publication_is_not_queued_twice(broker: Broker) -> None:
    """Every tick during the outage requests the same publication, but only one event is stored."""
    attempts: list[int] = []

    def reducer(state: Any, item: ReducerInput) -> Decision[Any]:
        if isinstance(item.event, WorldChanged):
            return Decision("done")
        if isinstance(item.event, Tick) and state != "done":
            attempts.append(1)
            return Decision(
                state, (Publication(WorldChanged(generation=1, run="r", status="running"), id="w"),)
            )
        return Decision(state)

    async with joined(broker.endpoint) as bus:
        async with running(broker.endpoint, reducer) as runner:
            broker.kill()
            runner._on_event(Received(numbered(1), "j", 1, "", "", 0.0, ""))
            await until(lambda: len(attempts) > 10, "ten ticks")
            assert len(runner._jobs["j"].publications._pending) <= 1
            broker.start()
            await until(lambda: runner.states["j"] == "done", "the membership change")
        assert generations(await bus.backlog()) == [1]


async def test_expired_publications_are_dropped_after_outage(broker: Broker) -> None:
    """A publication also expires while it is queued behind others.

    One without a deadline is always published.
    """

    def reducer(state: Any, item: ReducerInput) -> Decision[Any]:
        if not isinstance(item.event, JobScaled):
            return Decision(state)
        now = Publication(WorldChanged(generation=1, run="r", status="running"), id="now", ttl=0.3)
        behind = Publication(
            WorldChanged(generation=2, run="r", status="running"), id="behind", ttl=0.2
        )
        return Decision(state, (now, behind, Publication(TargetsSet(run="r"), id="always")))

    async with joined(broker.endpoint) as bus, running(broker.endpoint, reducer) as runner:
        broker.kill()
        runner._on_event(Received(numbered(1), "j", 1, "", "", 0.0, ""))
        pending: Any = runner._jobs["j"].publications._pending
        assert len(pending) == 3
        await until(
            lambda: {key[1] for key in pending} <= {"always"},
            "the publications with a deadline to expire",
        )
        broker.start()
        await until(lambda: not pending, "the remaining publication")
        assert [type(r.event) for r in await bus.backlog()] == [TargetsSet]


async def test_reducer_receives_heartbeats_and_disconnects(endpoint: Endpoint) -> None:
    inputs: list[ReducerInput] = []

    def reducer(state: Any, item: ReducerInput) -> Decision[Any]:
        inputs.append(item)
        return Decision(state)

    async with (
        joined(endpoint) as bus,
        running(endpoint, reducer, heartbeats=True, disconnects=True),
    ):
        await bus.publish("j", numbered(1))
        await bus.publish("k", numbered(1))
        heartbeat = NodeHeartbeat(node="n1")

        def has_heartbeat() -> bool:
            return any(t.job == "j" and t.event == heartbeat for t in inputs)

        while not has_heartbeat():
            await bus.send_heartbeat("j", heartbeat)
            await asyncio.sleep(0.02)

        def notified_jobs() -> set[str]:
            return {
                t.job for t in inputs if isinstance(t.event, Disconnected) and t.event.name == "w7"
            }

        clients = set()
        while notified_jobs() != {"j", "k"}:
            other = await Bus.connect(endpoint, source="w7")
            clients.add(other.client_id)
            await other.close()
            await asyncio.sleep(0.05)
        assert clients & {t.event.client_id for t in inputs if isinstance(t.event, Disconnected)}


async def test_quiet_job_receives_neither_ticks_nor_heartbeats_until_an_event_needs_them(
    endpoint: Endpoint,
) -> None:
    def record(seen: tuple[type, ...], item: ReducerInput) -> Decision[tuple[type, ...]]:
        return Decision((*seen, type(item.event)))

    async with (
        running(
            endpoint, record, heartbeats=True, is_quiet=lambda seen: JobScaled not in seen
        ) as runner,
        joined(endpoint) as bus,
    ):
        await bus.send_heartbeat("j", NodeHeartbeat(node="n"))
        await bus.publish("j", JobSubmitted(run="r", script="s"))
        await bus.publish("j", numbered(1))
        await until(lambda: runner.states.get("j", ()).count(Tick) >= 2, "ticks")
        assert runner.states["j"][:2] == (JobSubmitted, JobScaled)
        async with asyncio.timeout(60):
            while NodeHeartbeat not in runner.states["j"]:
                await bus.send_heartbeat("j", NodeHeartbeat(node="n"))
                await asyncio.sleep(0.01)


async def test_quiet_job_receives_ticks_at_the_quiet_interval(endpoint: Endpoint) -> None:
    inputs: list[object] = []

    def record(state: tuple[()], item: ReducerInput) -> Decision[tuple[()]]:
        inputs.append(item.event)
        return Decision(state)

    async with (
        running(endpoint, record, tick=3600, quiet_tick=0.02, is_quiet=lambda _: True),
        joined(endpoint) as bus,
    ):
        await bus.publish("j", numbered(1))
        await until(lambda: sum(isinstance(one, Tick) for one in inputs) >= 3, "ticks")


async def test_actions_are_deduplicated_and_their_errors_are_not_fatal(endpoint: Endpoint) -> None:
    done: list[tuple[str, int]] = []

    @dataclasses.dataclass(frozen=True)
    class Write:
        number: int

    def reducer(state: Any, item: ReducerInput) -> Decision[Any]:
        if isinstance(item.event, JobScaled):
            state = (*state, item.event.workers)
        return (
            Decision(state, actions=tuple(Write(n) for n in state))
            if len(done) < 30
            else Decision(state)
        )

    async def act(bus: Bus, job: str, action: Write) -> None:
        await asyncio.sleep(0.01)
        done.append((job, action.number))
        if action.number == 2:
            raise OSError("no space")

    async with joined(endpoint) as bus, running(endpoint, reducer, act=act) as runner:
        for n in (1, 2, 3):
            await bus.publish("j", numbered(n))
        await until(lambda: len(done) >= 30, "many actions")
        assert len(runner._jobs["j"].actions._pending) <= 3
        assert {number for _, number in done} == {1, 2, 3}


async def test_finished_job_stops_receiving_ticks(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.service._TICK_SECONDS_AFTER_END", 0.1)
    ticks: list[str] = []

    def reducer(state: Any, item: ReducerInput) -> Decision[Any]:
        if isinstance(item.event, Tick):
            ticks.append(item.job)
        return Decision(state)

    async with joined(endpoint) as bus, running(endpoint, reducer):
        await bus.publish("over", numbered(1))
        await bus.publish("runs", numbered(1))
        await until(lambda: {"over", "runs"} <= set(ticks), "ticks for both jobs")
        await bus.publish("over", JobSubmitted(run="r", script="train.py"))
        await bus.publish("over", JobFinished(run="r", outcome="completed"))
        await bus.publish("over", numbered(2))
        ticks.clear()
        await until(lambda: ticks[-6:] == ["runs"] * 6, "ticks for only the running job")


async def test_publication_creates_spans_only_when_it_starts_trace(
    broker: Broker, tmp_path: Path
) -> None:
    service = start_service(broker.endpoint, **{telemetry.TRACE_DIR: str(tmp_path)})
    try:
        async with joined(broker.endpoint) as bus:
            received: list[Received] = []
            await bus.follow(received.append)
            await bus.publish("j", numbered(1))
            await until(lambda: generations(received) == [1], "the first generation")
            await bus.publish("j", numbered(2))
            await until(lambda: generations(received) == [1, 2], "another")
            await until(lambda: any(tmp_path.glob("reknit-membership-*.jsonl")), "the trace file")
            (file,) = tmp_path.glob("reknit-membership-*.jsonl")
            await until(lambda: file.read_text().count("\n") == 2, "root and span")
            root, span = map(json.loads, file.read_text().splitlines())
            assert (root["name"], root["parent"], root["reason"]) == (
                "world.even",
                "",
                "even generation",
            )
            assert (span["name"], span["trace"], span["parent"]) == (
                "publish world.changed",
                root["trace"],
                root["span"],
            )
            first_trace, second_trace = (
                r.trace for r in received if isinstance(r.event, WorldChanged)
            )
            assert first_trace == ""
            assert second_trace.startswith(f"00-{root['trace']}-{root['span']}-")
            assert span["attributes"]["reknit.reason"] == "event 2 was received"
            assert span["attributes"]["reknit.kind"] == "world.changed"
            assert numbers(received) == [1, 2]
    finally:
        service.terminate()
        service.communicate(timeout=TIMEOUT)


async def test_new_event_log_replaces_the_jobs_and_the_position(endpoint: Endpoint) -> None:
    async with (
        running(endpoint, lambda state, _: Decision(state)) as runner,
        joined(endpoint) as bus,
    ):
        for number in range(3):
            await bus.publish("old", numbered(number))
        await until(lambda: "old" in runner.states, "the event")
        await bus._event_log._call(f"DELETE.{bus.event_log_id}")
        bus.post("new", numbered(1))
        await until(lambda: runner.ready and list(runner.states) == ["new"], "the new log")
        assert json.loads(await bus.request("service", "ping", timeout=TIMEOUT))["seq"] == 1
    assert not runner.ready


async def test_decisions_about_a_lost_log_do_not_reach_the_new_one(endpoint: Endpoint) -> None:
    """The first publication discovers the loss, while the second one is queued."""
    due: list[Publication] = []

    def decide(state: Any, _item: ReducerInput) -> Decision[Any]:
        publications = tuple(due)
        due.clear()
        return Decision(state, publications)

    async with running(endpoint, decide) as runner, joined(endpoint) as bus:
        await bus.publish("j", numbered(0))
        await until(lambda: "j" in runner.states, "the event")
        lost = bus.event_log_id
        await bus._event_log._call(f"DELETE.{lost}")
        due.extend(Publication(numbered(number), id=str(number)) for number in (1, 2))
        await until(lambda: runner.ready and runner._bus.event_log_id != lost, "the new log")
        assert numbers(await bus.backlog()) == []


async def test_service_is_discoverable_even_after_a_broker_restart(broker: Broker) -> None:
    async def discover(operation: str) -> dict[str, Any]:
        async with joined(broker.endpoint) as bus, asyncio.timeout(60):
            while not (found := await bus.discover_services(0.1, operation)):
                pass
        (reply,) = found.values()
        return reply

    async with running(broker.endpoint, lambda state, _: Decision(state)) as runner:
        runner.ping_fields["http"] = "http://[::1]:80"
        ping = ServicePing.from_dict(await discover("PING"))
        assert ping.name == "reknit-service"
        assert (ping.metadata["health"], ping.metadata["address"]) == ("passing", "http://[::1]:80")
        broker.kill()
        broker.start()
        info = ServiceInfo.from_dict(await discover("INFO.reknit-service"))
        assert [endpoint.subject for endpoint in info.endpoints] == ["reknit-svc.service.ping"]
        stats = await discover(f"STATS.reknit-service.{ping.id}")
        assert stats["endpoints"][0]["data"]["rss"] > 0
