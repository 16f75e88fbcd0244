"""Tests that an input that raises harms neither its job's state nor any other job."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from harness.waiting import TIMEOUT
from reknit import events as ev
from reknit.bus.bus import Bus
from reknit.bus.reducer_types import Decision, Publication, ReducerInput, Tick
from reknit.bus.service import HistoryHooks, Runner, Service
from reknit.config.child_process_env import Endpoint
from support.buses import joined, numbered, until

POISON = numbered(13)


@dataclasses.dataclass
class State:
    inputs: list[object] = dataclasses.field(default_factory=list)
    is_half_changed: bool = False

    @property
    def numbers(self) -> list[int]:
        return [event.workers for event in self.inputs if isinstance(event, ev.JobScaled)]


class FaultyService:
    """Records its inputs in place. For the job `bad`, it raises in the middle if `fails` holds."""

    def __init__(self, fails: Callable[[State, ReducerInput], bool], limit: int = -1) -> None:
        self.fails = fails
        self.limit = limit
        self.errors = 0
        self.builds: Counter[str] = Counter()
        self.saw_corruption = False

    def initial(self, job: str) -> State:
        self.builds[job] += 1
        return State()

    def decide(self, state: State, item: ReducerInput) -> Decision[State]:
        self.saw_corruption |= state.is_half_changed
        state.is_half_changed = True
        state.inputs.append(item.event)
        if item.job == "bad" and self.errors != self.limit and self.fails(state, item):
            self.errors += 1
            raise ValueError("unlucky")
        state.is_half_changed = False
        reply = ev.TargetsSet(run=str(state.numbers))
        is_due = 99 in state.numbers and reply not in state.inputs
        return Decision(state, (Publication(reply, "reply"),) if is_due else ())

    @contextlib.asynccontextmanager
    async def running(self, bus: Bus, **options: Any) -> AsyncIterator[Runner[State]]:
        async def send_heartbeats() -> None:
            while True:
                for node in ("healthy", "faulty"):
                    await bus.send_heartbeat("bad", ev.NodeHeartbeat(node=node))
                await asyncio.sleep(0.02)

        options = {"tick": 0.02, "quiet_tick": 0.02, "heartbeats": True} | options
        service = Service(name="s", about="", initial=self.initial, decide=self.decide, **options)
        runner = Runner(service, bus)
        ended = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(runner.run(ended))
            await until(lambda: runner.ready)
            heartbeats = tasks.create_task(send_heartbeats())
            yield runner
            heartbeats.cancel()
            ended.set()
        assert not self.saw_corruption
        assert self.builds["good"] <= 1


async def publish(bus: Bus, *numbers: int) -> None:
    for number in numbers:
        for job in ("bad", "good"):
            await bus.publish(job, numbered(number))


async def assert_decides_from(bus: Bus, job: str, *numbers: int) -> None:
    await bus.publish(job, numbered(99))
    async with asyncio.timeout(TIMEOUT):
        while not (reply := await bus.last(job, ev.TargetsSet)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert reply.event == ev.TargetsSet(run=str([*numbers, 99]))


@pytest.mark.parametrize("live", [False, True])
@pytest.mark.parametrize("once", [False, True])
async def test_event_is_omitted_only_if_it_keeps_raising(
    endpoint: Endpoint, live: bool, once: bool
) -> None:
    service = FaultyService(lambda _, item: item.event == POISON, limit=1 if once else -1)
    numbers = (1, 13, 2, 13, 13, 3)
    async with joined(endpoint) as bus:
        if not live:
            await publish(bus, *numbers)
        async with service.running(bus) as runner:
            if live:
                await publish(bus, *numbers)
            await assert_decides_from(bus, "good", *numbers)
            await assert_decides_from(bus, "bad", *(numbers if once else (1, 2, 3)))
            assert runner.health == (
                "warning",
                "failed to process an input: bad: ValueError: unlucky",
            )


@pytest.mark.parametrize("failing", [Tick(), ev.NodeHeartbeat(node="faulty")])
@pytest.mark.parametrize("once", [False, True])
async def test_failing_ticks_or_heartbeats_cause_one_rebuild(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch, failing: object, once: bool
) -> None:
    monkeypatch.setattr("reknit.bus.service._REBUILD_INTERVAL", 3600)
    service = FaultyService(lambda _, item: item.event == failing, limit=1 if once else -1)
    async with joined(endpoint) as bus, service.running(bus) as runner:
        await publish(bus, 1, 2)
        await until(lambda: service.errors >= (1 if once else 5) and "bad" in runner.states)
        healthy = ev.NodeHeartbeat(node="healthy")
        await until(lambda: runner.states["bad"].inputs.count(healthy) >= 10, "kept heartbeats")
        await until(lambda: (failing in runner.states["bad"].inputs) == once)
        for job in ("bad", "good"):
            await assert_decides_from(bus, job, 1, 2)
    assert service.builds["bad"] == 2


async def test_job_recovers_when_an_accepted_heartbeat_makes_later_inputs_raise(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.service._REBUILD_INTERVAL", 0.2)
    harmful = ev.NodeHeartbeat(node="harmful")
    service = FaultyService(lambda state, _: harmful in state.inputs[:-1])
    async with joined(endpoint) as bus, service.running(bus) as runner:
        await until(lambda: "bad" in runner.states, "the subscription to heartbeats")
        for number in (1, 2):  # The second heartbeat also reaches the backup.
            await bus.send_heartbeat("bad", harmful)
            await publish(bus, number)
            await until(lambda n=number: service.builds["bad"] > n and "bad" in runner.states)
        await assert_decides_from(bus, "bad", 1, 2)


async def test_other_job_is_served_during_a_burst_of_errors_that_are_slow_to_undo(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fails(_state: State, item: ReducerInput) -> bool:
        if item.event == POISON and is_slow:
            time.sleep(0.1)
        return item.event == POISON

    monkeypatch.setattr("reknit.bus.service._REBUILD_INTERVAL", 3600)
    is_slow = True
    service = FaultyService(fails)
    async with joined(endpoint) as bus, service.running(bus) as runner:
        await bus.publish("bad", POISON)
        await until(lambda: service.errors and "bad" in runner.states)
        await asyncio.gather(*(bus.publish("bad", POISON, timeout=TIMEOUT) for _ in range(300)))
        await publish(bus, 1)
        await assert_decides_from(bus, "good", 1)
        assert service.errors < 300
        is_slow = False
        await assert_decides_from(bus, "bad", 1)


async def test_rebuild_omits_the_events_of_an_expired_job(endpoint: Endpoint) -> None:
    service = FaultyService(lambda _, item: item.event == POISON)
    async with joined(endpoint) as bus, service.running(bus):
        await publish(bus, 1)
        await bus.publish("bad", ev.JobExpired("r"))
        await publish(bus, 2, 13)
        await assert_decides_from(bus, "bad", 2)


@pytest.mark.parametrize("failing_step", [0, 7])
async def test_history_is_loaded_without_an_old_or_recent_record_that_raises(
    endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch, failing_step: int
) -> None:
    monkeypatch.setattr("reknit.bus.backlog.RECENT_MESSAGES", 2)
    records = [ev.StepsCommitted("r", n, n, generation=1, ranges=(), slots=1) for n in range(8)]
    service = FaultyService(lambda _, item: item.event == records[failing_step])
    hooks: HistoryHooks[State] = HistoryHooks(
        mark_abridged=lambda state: state, merge=lambda _, complete: complete
    )
    async with joined(endpoint) as bus:
        for event in (numbered(1), *records):
            await bus.publish("bad", event)
        async with service.running(bus, history=hooks) as runner:
            await until(lambda: records[1] in runner.states.get("bad", State()).inputs)
            loaded = [event for event in runner.states["bad"].inputs if event in records]
            assert loaded == records[:failing_step] + records[failing_step + 1 :]
