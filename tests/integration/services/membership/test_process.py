"""Tests for the membership service as a process, with a real broker, real worker processes and real
signals.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit.bus.bus import Bus, Received
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    AgentJoined,
    JobFinished,
    JobScaled,
    JobSubmitted,
    Member,
    StepsCommitted,
    TargetsSet,
    WorkerExited,
    WorkerFinished,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)
from support.buses import Broker, joined, until
from support.membership.stand_ins import TERMS, Agent
from support.services.service_process import ServiceProcess, ready


class EventRecorder:
    """Records the job's events and the time at which each membership change was received."""

    def __init__(self, bus: Bus) -> None:
        self.bus = bus
        self.received: list[Received] = []
        self.at: dict[int, float] = {}

    def on_event(self, received: Received) -> None:
        self.received.append(received)
        if isinstance(received.event, WorldChanged):
            self.at[received.event.generation] = time.monotonic()

    @property
    def worlds(self) -> list[WorldChanged]:
        return [r.event for r in self.received if isinstance(r.event, WorldChanged)]

    def members(self) -> list[str]:
        return [m.worker for m in self.worlds[-1].members] if self.worlds else []

    def pid(self, worker: str) -> int:
        return next(m.pid for m in self.worlds[-1].members if m.worker == worker)


@contextlib.asynccontextmanager
async def job(endpoint: Endpoint, **spec: float) -> AsyncIterator[EventRecorder]:
    """Submit a job with up to three nodes and yield a recorder of its events."""
    async with joined(endpoint) as bus:
        log = EventRecorder(bus)
        await bus.follow(log.on_event, job="j")
        values = {"min_nodes": 1, "max_nodes": 3, "max_restarts": 10_000, "last_call": 0.5, **spec}
        await bus.publish("j", JobSubmitted(run="r1", script="t.py", **values))
        yield log


def two_node_job(endpoint: Endpoint) -> contextlib.AbstractAsyncContextManager[EventRecorder]:
    """Submit a job that starts with its second worker, however late that worker registers."""
    return job(endpoint, max_nodes=2, last_call=TIMEOUT)


def assert_consecutive_generations(log: EventRecorder) -> None:
    """Assert that the generations form a single sequence without gaps or duplicates."""
    assert [w.generation for w in log.worlds] == list(range(1, len(log.worlds) + 1))


async def register_fake_worker(log: EventRecorder, name: str, incarnation: int = 1) -> None:
    """Publish the events of a joining worker without starting a process."""
    node, _, index = name.rpartition("-")
    port = 20_000 + incarnation * 100 + (ord(node) - ord("a")) * 4 + int(index)
    await log.bus.publish(
        "j", WorkerStarted(worker=name, incarnation=incarnation, node=node, pid=incarnation)
    )
    registered = WorkerRegistered(
        worker=name,
        incarnation=incarnation,
        node=node,
        run="r1",
        pid=incarnation,
        address=f"127.0.0.1:{port}",
        terms=TERMS,
    )
    await log.bus.publish("j", registered)


async def exited(log: EventRecorder, name: str, incarnation: int = 1) -> None:
    node = name.rpartition("-")[0]
    event = WorkerExited(worker=name, incarnation=incarnation, node=node, pid=incarnation, code=-9)
    await log.bus.publish("j", event)


async def start_fake_ring(log: EventRecorder, *names: str) -> None:
    """Form a ring of fake workers and commit some steps."""
    for name in names:
        await register_fake_worker(log, name)
    await until(lambda: set(log.members()) == set(names), "the initial membership")
    await log.bus.publish(
        "j", StepsCommitted(run="r1", first=0, last=3, generation=1, ranges=(), slots=8)
    )


@pytest.mark.slow
async def test_killed_worker_is_detected_without_agent_report(endpoint: Endpoint) -> None:
    """The agent is stopped, so detection relies on the broker's disconnect advisory and a refused
    TCP probe.
    """
    with ServiceProcess("membership", endpoint), Agent(endpoint, "a") as a, Agent(endpoint, "b"):
        async with job(endpoint, max_nodes=2, last_call=60.0) as log:
            await until(lambda: sorted(log.members()) == ["a-0", "b-0"], "the initial membership")
            os.kill(a._process.pid, signal.SIGSTOP)  # type: ignore[union-attr]
            begin = time.monotonic()
            os.kill(log.pid("a-0"), signal.SIGKILL)
            await until(lambda: log.members() == ["b-0"], "the worker to be evicted")
            print(
                "SIGKILL to membership change without an agent report: "
                f"{(time.monotonic() - begin) * 1000:.0f} ms"
            )
            os.kill(a._process.pid, signal.SIGCONT)  # type: ignore[union-attr]
            assert {e.source for e in log.worlds[-1].evidence} >= {"refused"}
            assert_consecutive_generations(log)


@pytest.mark.slow
async def test_workers_of_killed_agent_are_evicted_without_a_restart(endpoint: Endpoint) -> None:
    """The number of changes depends on when the workers exit, so test_deaths.py checks it."""
    with ServiceProcess("membership", endpoint), Agent(endpoint, "a"), Agent(endpoint, "b", 3) as b:
        async with job(endpoint, max_nodes=2, nproc_per_node=2, last_call=60.0) as log:
            await until(
                lambda: sorted(log.members()) == ["a-0", "b-0", "b-1", "b-2"],
                "the initial membership",
            )
            begin = time.monotonic()
            b.kill()
            await until(lambda: log.members() == ["a-0"], "the node's workers to be evicted")
            print(
                "SIGKILL of the agent to membership change: "
                f"{(time.monotonic() - begin) * 1000:.0f} ms"
            )
            assert log.worlds[-1].restarts == 0
            assert_consecutive_generations(log)


@pytest.mark.slow
async def test_stopped_broker_causes_no_evictions(broker: Broker, endpoint: Endpoint) -> None:
    """On resuming, the broker disconnects clients that missed its pings.

    All of them answer the TCP probe.
    """
    with ServiceProcess("membership", endpoint), Agent(endpoint, "a"), Agent(endpoint, "b"):
        async with job(endpoint, max_nodes=2, last_call=60.0) as log:
            await until(lambda: len(log.members()) == 2, "the initial membership")
            await asyncio.sleep(1.0)
            assert broker.pid is not None
            os.kill(broker.pid, signal.SIGSTOP)
            await asyncio.sleep(5.0)
            os.kill(broker.pid, signal.SIGCONT)
            await asyncio.sleep(4.0)
            assert len(log.worlds) == 1


@pytest.mark.slow
async def test_restarted_service_resumes_from_event_log(endpoint: Endpoint) -> None:
    with ServiceProcess("membership", endpoint) as service:
        async with job(endpoint) as log:
            await start_fake_ring(log, "a-0", "b-0", "c-0")
            service.kill()
            await exited(log, "b-0")
            await register_fake_worker(log, "b-0", 2)
            await exited(log, "c-0")
            service.start()
            await until(
                lambda: sorted(log.members()) == ["a-0", "b-0"], "the missed events to be applied"
            )
            assert len(log.worlds) == 2, "all missed events must result in one membership change"
            assert log.worlds[-1].restarts == 2
            for round_ in range(3):
                await exited(log, "b-0", round_ + 2)
                service.kill()
                service.start()
                await until(lambda: log.members() == ["a-0"], "the worker to be evicted")
                await register_fake_worker(log, "b-0", round_ + 3)
                await until(lambda: sorted(log.members()) == ["a-0", "b-0"], "the worker to rejoin")
            assert_consecutive_generations(log)
            assert len(log.worlds) == 8


@pytest.mark.slow
async def test_joining_workers_are_admitted_across_service_restarts(
    endpoint: Endpoint,
) -> None:
    with ServiceProcess("membership", endpoint) as service:
        async with job(endpoint) as log:
            await start_fake_ring(log, "a-0")
            service.kill()
            await register_fake_worker(log, "b-0")
            await register_fake_worker(log, "c-0")
            await exited(log, "c-0")
            service.start()
            await until(lambda: log.members() == ["a-0", "b-0"], "b-0 to be admitted")
            assert [w.planned for w in log.worlds] == [False, True]
            assert_consecutive_generations(log)


async def test_scaling_publishes_node_targets_without_membership_change(endpoint: Endpoint) -> None:
    def published_targets() -> list[dict[str, int]]:
        return [r.event.targets for r in log.received if isinstance(r.event, TargetsSet)]

    with ServiceProcess("membership", endpoint), ServiceProcess("membership", endpoint):
        async with two_node_job(endpoint) as log:
            for node in "ab":
                await log.bus.publish(
                    "j", AgentJoined(node=node, run="r1", host="h", pid=1, nproc=1)
                )
            await start_fake_ring(log, "a-0", "b-0")
            for number in (4, 4, 3):
                await log.bus.publish("j", JobScaled(workers=number))
            await until(
                lambda: bool(published_targets()) and published_targets()[-1] == {"a": 2, "b": 1},
                "the targets of the last scale request",
            )
            await register_fake_worker(log, "a-1")
            await until(lambda: len(log.members()) == 3, "the third worker")
            assert [len(w.members) for w in log.worlds] == [2, 3]
            assert published_targets() in ([{"a": 2, "b": 2}, {"a": 2, "b": 1}], [{"a": 2, "b": 1}])


@pytest.mark.slow
async def test_two_services_produce_single_generation_sequence(endpoint: Endpoint) -> None:
    names = [f"{n}-{i}" for n in "abc" for i in range(2)]
    with ServiceProcess("membership", endpoint) as one, ServiceProcess("membership", endpoint):
        async with job(endpoint, nproc_per_node=2) as log:
            await start_fake_ring(log, *names)
            for round_ in range(1, 8):
                for name in names[1:4]:
                    await exited(log, name, round_)
                await until(lambda: len(log.members()) == 3, "the workers to be evicted")
                if round_ == 3:
                    one.kill()
                if round_ == 5:
                    one.start()
                for name in names[1:4]:
                    await register_fake_worker(log, name, round_ + 1)
                await until(lambda: len(log.members()) == 6, "the workers to rejoin")
            assert_consecutive_generations(log)
            removed = [name for w in log.worlds for name in w.removed]
            assert sorted(removed) == sorted(names[1:4] * 7), (
                "every failed worker must be evicted exactly once"
            )
            assert len({w.decided_by for w in log.worlds}) >= 1


async def test_membership_change_from_other_publisher_is_adopted(endpoint: Endpoint) -> None:
    with ServiceProcess("membership", endpoint):
        async with two_node_job(endpoint) as log:
            await start_fake_ring(log, "a-0", "b-0")
            other = WorldChanged(
                generation=2,
                run="r1",
                status="running",
                members=(log.worlds[-1].members[1], log.worlds[-1].members[0]),
                reason="manual change",
                decided_by="operator",
            )
            seq = next(r.seq for r in log.received if isinstance(r.event, WorldChanged))
            await log.bus.publish("j", other, expect_last=seq)
            await exited(log, "a-0")
            await until(lambda: log.members() == ["b-0"], "the worker to be evicted")
            assert_consecutive_generations(log)


async def test_eviction_is_recorded_as_an_error_even_without_a_monitor(
    tmp_path: Path, endpoint: Endpoint
) -> None:
    with ServiceProcess(
        "membership", endpoint, REKNIT_TRACE_DIR=str(tmp_path / "traces")
    ) as service:
        async with two_node_job(endpoint) as log:
            await ready(log.bus, "membership", service.pid)
            await start_fake_ring(log, "a-0", "b-0")
            event = WorkerExited(worker="b-0", incarnation=1, node="b", pid=1, code=-9)
            await log.bus.publish("j", event)
            await until(lambda: log.members() == ["a-0"], "the worker to be evicted")
            world = log.received[-1]
            assert service.terminate() == 0
    spans = [
        json.loads(line)
        for file in (tmp_path / "traces").glob("*.jsonl")
        for line in file.read_text().splitlines()
    ]
    (verdict,) = (s for s in spans if s["trace"] == world.trace.split("-")[1])
    assert (verdict["name"], verdict["parent"]) == ("evict workers", world.trace.split("-")[2])
    assert (verdict["status"], verdict["reason"]) == ("error", world.event.reason)


async def test_invalid_events_of_one_job_do_not_affect_another(endpoint: Endpoint) -> None:
    with ServiceProcess("membership", endpoint) as service:
        async with two_node_job(endpoint) as log:
            await log.bus.publish(
                "other", WorkerExited(worker="x", incarnation=1, node="y", pid=1, code=1)
            )
            bogus = Member(worker="x", incarnation=1, node="y", pid=1, address="nowhere")
            invalid = WorldChanged(generation=7, run="?", status="running", members=(bogus, bogus))
            await log.bus.publish("other", invalid)
            await log.bus.publish("other", AgentJoined(node="y", run="?", host="h", pid=1, nproc=1))
            await start_fake_ring(log, "a-0", "b-0")
            reply = await ready(log.bus, "membership", service.pid)
            assert reply["errors"] == 0
            assert service.terminate() == 0


async def test_job_finishes_once_with_two_services(endpoint: Endpoint) -> None:
    with (
        ServiceProcess("membership", endpoint) as one,
        ServiceProcess("membership", endpoint) as two,
    ):
        async with two_node_job(endpoint) as log:
            for service in (one, two):
                await ready(log.bus, "membership", service.pid)
            await start_fake_ring(log, "a-0", "b-0")
            for name in ("a-0", "b-0"):
                await log.bus.publish(
                    "j", WorkerFinished(worker=name, incarnation=1, generation=1, step=10)
                )
            await until(lambda: log.worlds[-1].status == "finished", "the final membership change")
            await until(
                lambda: any(isinstance(r.event, JobFinished) for r in log.received), "the job's end"
            )
            for service in (one, two):
                assert await asyncio.to_thread(service.terminate) == 0
            stored = await log.bus.backlog(job="j")
            await until(lambda: len(log.received) >= len(stored), "all events")
            assert len([r for r in log.received if isinstance(r.event, JobFinished)]) == 1
            assert_consecutive_generations(log)
            assert len(log.worlds) == 2
