"""Tests for the shards service as a process with a real broker."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from reknit.bus.bus import Received
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    JobSubmitted,
    Range,
    RunConfiguration,
    ShardsPlanned,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerLeaving,
)
from support.buses import joined, until
from support.services.history import member, registered, world
from support.services.service_process import ServiceProcess, ready

TERMS = RunConfiguration(
    slots=4, micro_batch=5, samples=100, epochs=2, seed=1
)  # Five steps per epoch.
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def record(first: int, last: int, generation: int) -> StepsCommitted:
    ranges = (Range(worker="a", first=0, end=4),)
    return StepsCommitted(
        run="r1", first=first, last=last, generation=generation, ranges=ranges, slots=4
    )


@pytest.mark.slow
async def test_restarted_service_resumes_without_duplicate_plans(endpoint: Endpoint) -> None:
    received: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["shards"])

        def plans() -> list[tuple[int, int]]:
            return [
                (r.event.generation, r.event.version)
                for r in received
                if isinstance(r.event, ShardsPlanned)
            ]

        with ServiceProcess("shards", endpoint) as service:
            await bus.publish("j", JobSubmitted(run="r1", script="t.py"))
            for worker in "abc":
                await bus.publish("j", registered(worker, TERMS))
            await bus.publish("j", world(1, member("a"), member("b")))
            await until(lambda: plans() == [(1, 1)], "the first plan")
            service.kill()
            # These events are published while the service is down.
            await bus.publish("j", record(0, 4, 1))
            await bus.publish("j", world(2, member("a"), member("b"), member("c")))
            await bus.publish("j", WorkerCaughtUp(worker="c", incarnation=1, generation=2, step=5))
            service.start()
            await until(lambda: plans() == [(1, 1), (2, 1)], "the plan for generation 2")
            assert [r.worker for r in plan_of(received, 2, 1).ranges] == ["a", "b", "c"]
            for _ in range(3):
                service.kill()
                service.start()
                await ready(bus, "shards", service.pid)
            await bus.publish("j", WorkerLeaving(worker="b", incarnation=1))
            await until(lambda: (2, 2) in plans(), "the next version")
            await bus.publish("j", record(5, 9, 2))
            await ready(bus, "shards", service.pid)
            assert plans() == [(1, 1), (2, 1), (2, 2)]
            assert service.terminate() == 0


def plan_of(received: list[Received], generation: int, version: int) -> ShardsPlanned:
    for r in received:
        if isinstance(r.event, ShardsPlanned) and (r.event.generation, r.event.version) == (
            generation,
            version,
        ):
            return r.event
    raise AssertionError("no such plan")


async def test_two_services_produce_single_plan_sequence(endpoint: Endpoint) -> None:
    received: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["shards"])
        with ServiceProcess("shards", endpoint) as one, ServiceProcess("shards", endpoint) as two:
            await bus.publish("j", registered("a", TERMS))
            await bus.publish("j", registered("b", TERMS))
            for process in (one, two):
                await ready(bus, "shards", process.pid)
            for generation in range(1, 31):
                members = [member("a"), member("b")][: 1 + generation % 2]
                await bus.publish("j", world(generation, *members))
                await until(
                    lambda g=generation: any(_is_plan_for(r, g) for r in received), "a plan"
                )
        numbers = [
            (r.event.generation, r.event.version)
            for r in received
            if isinstance(r.event, ShardsPlanned)
        ]
        assert numbers == [(g, 1) for g in range(1, 31)]


def _is_plan_for(received: Received, generation: int) -> bool:
    return isinstance(received.event, ShardsPlanned) and received.event.generation == generation


async def test_plan_span_belongs_to_trace_of_membership_change(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    received: list[Received] = []
    async with joined(endpoint) as bus:
        await bus.follow(received.append, job="j", areas=["world", "shards"])
        with ServiceProcess(
            "shards", endpoint, REKNIT_TRACE_DIR=str(tmp_path / "traces")
        ) as service:
            await ready(bus, "shards", service.pid)
            await bus.publish("j", registered("a", TERMS))
            for generation in range(1, 21):
                await bus.publish("j", world(generation, member("a")), trace=TRACE)
                await until(
                    lambda g=generation: any(_is_plan_for(r, g) for r in received), "a plan"
                )
            traces = [r.trace for r in received if isinstance(r.event, ShardsPlanned)]
            assert set(traces) == {TRACE}
            assert service.terminate() == 0
    lines = [
        json.loads(line)
        for f in (tmp_path / "traces").iterdir()
        for line in f.read_text().splitlines()
    ]
    spans = [s for s in lines if s["name"] == "assign slots"]
    assert len(spans) == 20
    assert {(s["trace"], s["parent"]) for s in spans} == {(TRACE[3:35], TRACE[36:52])}
