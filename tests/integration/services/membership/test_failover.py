"""Tests with two active membership services, which write one event log and fail over without
delay.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import AsyncIterator, Iterator

import pytest

from reknit.bus.bus import Bus
from reknit.config.child_process_env import Endpoint
from reknit.events import AgentJoined, JobSubmitted, NodeQuarantined, WorldChanged
from support.buses import joined, until
from support.membership.stand_ins import Agent
from support.services.service_process import ServiceProcess, ready


@contextlib.contextmanager
def two_services(endpoint: Endpoint) -> Iterator[tuple[ServiceProcess, ServiceProcess]]:
    with (
        ServiceProcess("membership", endpoint) as first,
        ServiceProcess("membership", endpoint) as second,
    ):
        yield first, second


class EventRecorder:
    def __init__(self) -> None:
        self.received: list = []
        self.at: list[float] = []

    def __call__(self, received: object) -> None:
        self.received.append(received)
        self.at.append(time.monotonic())

    @property
    def worlds(self) -> list[WorldChanged]:
        return [r.event for r in self.received if isinstance(r.event, WorldChanged)]

    def members(self) -> list[str]:
        return sorted(m.worker for m in self.worlds[-1].members) if self.worlds else []


@contextlib.asynccontextmanager
async def job(endpoint: Endpoint) -> AsyncIterator[tuple[Bus, EventRecorder]]:
    async with joined(endpoint) as bus:
        recorder = EventRecorder()
        await bus.follow(recorder, job="j")
        spec = JobSubmitted(
            run="r1", script="t.py", min_nodes=1, max_nodes=3, max_restarts=1000, last_call=60.0
        )
        await bus.publish("j", spec)
        yield bus, recorder


@pytest.mark.slow
async def test_second_service_takes_over_when_service_and_worker_die_together(
    endpoint: Endpoint, record_property: pytest.RecordProperty
) -> None:
    """The surviving service publishes exactly one membership change."""
    with (
        two_services(endpoint) as services,
        Agent(endpoint, "a"),
        Agent(endpoint, "b"),
        Agent(endpoint, "c"),
    ):
        async with job(endpoint) as (bus, recorder):
            for service in services:
                await ready(bus, "membership", service.pid)
            await until(
                lambda: recorder.members() == ["a-0", "b-0", "c-0"], "the initial membership"
            )
            await asyncio.sleep(0.6)  # Let the failure detector receive a few heartbeats first.
            first, second = services
            worlds = len(recorder.worlds)
            victim = next(m.pid for m in recorder.worlds[-1].members if m.worker == "b-0")
            start_time = time.monotonic()
            os.kill(victim, signal.SIGKILL)
            first.kill()
            await until(
                lambda: recorder.members() == ["a-0", "c-0"],
                "the second service's membership change",
            )
            elapsed = recorder.at[-1] - start_time
            record_property("takeover_to_world_ms", round(elapsed * 1000))
            print(f"failover after killing a service and a worker: {elapsed * 1000:.0f} ms")
            await asyncio.sleep(1.0)
            assert len(recorder.worlds) == worlds + 1
            assert [w.generation for w in recorder.worlds] == list(range(1, worlds + 2))
            first.start()
            await ready(bus, "membership", first.pid)
            second.kill()
            os.kill(
                next(m.pid for m in recorder.worlds[-1].members if m.worker == "c-0"),
                signal.SIGKILL,
            )
            await until(
                lambda: recorder.members() == ["a-0"], "the restarted service's membership change"
            )


@pytest.mark.slow
async def test_stopped_service_publishes_nothing_stale_after_sigcont(endpoint: Endpoint) -> None:
    with (
        two_services(endpoint) as services,
        Agent(endpoint, "a"),
        Agent(endpoint, "b"),
        Agent(endpoint, "c"),
    ):
        async with job(endpoint) as (bus, recorder):
            for service in services:
                await ready(bus, "membership", service.pid)
            await until(
                lambda: recorder.members() == ["a-0", "b-0", "c-0"], "the initial membership"
            )
            await asyncio.sleep(0.6)
            stopped = services[0]
            os.kill(stopped.pid, signal.SIGSTOP)
            try:
                start_time = time.monotonic()
                os.kill(
                    next(m.pid for m in recorder.worlds[-1].members if m.worker == "b-0"),
                    signal.SIGKILL,
                )
                await until(
                    lambda: recorder.members() == ["a-0", "c-0"],
                    "the second service's membership change",
                )
                print(f"failover with one service stopped: {time.monotonic() - start_time:.1f} s")
            finally:
                os.kill(stopped.pid, signal.SIGCONT)
            await ready(bus, "membership", stopped.pid)
            await asyncio.sleep(1.0)
            assert [w.generation for w in recorder.worlds] == list(
                range(1, len(recorder.worlds) + 1)
            )
            assert recorder.members() == ["a-0", "c-0"]


@pytest.mark.slow
async def test_flapping_node_is_quarantined_once_by_two_services(endpoint: Endpoint) -> None:
    with two_services(endpoint), Agent(endpoint, "a"):
        async with job(endpoint) as (_, recorder):
            for round_ in range(5):
                with Agent(endpoint, "b", incarnation=round_ + 1):
                    joins = round_ + 1
                    await until(
                        lambda joins=joins: (
                            joins
                            <= sum(
                                isinstance(r.event, AgentJoined) and r.event.node == "b"
                                for r in recorder.received
                            )
                        ),
                        "the node to join",
                    )
            quarantines = [
                r.event for r in recorder.received if isinstance(r.event, NodeQuarantined)
            ]

            def quarantine_events() -> list[NodeQuarantined]:
                return [r.event for r in recorder.received if isinstance(r.event, NodeQuarantined)]

            await until(lambda: bool(quarantine_events()), "the node to be quarantined")
            await asyncio.sleep(0.5)
            quarantines = quarantine_events()
            assert {(e.node, e.cause) for e in quarantines} == {("b", "flapping")}
            assert len({e.until for e in quarantines}) == len(quarantines), (
                "each quarantine must be published once"
            )
            assert abs(quarantines[-1].until - time.time() - quarantines[-1].seconds) < 30.0, (
                "the expiry must use the broker's clock"
            )
            assert "b-0" not in recorder.members()
