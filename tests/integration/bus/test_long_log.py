"""Tests for the sample ledger's stream, abridged reads and the expiry of finished jobs."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit import events as ev
from reknit.bus import backlog
from reknit.bus.bus import Bus, Received
from reknit.bus.reducer_types import Decision, ReducerInput
from reknit.bus.service import HistoryHooks, Runner, Service
from reknit.job.run import lifecycle
from reknit.services.membership.job_expiry import expire_jobs
from support.buses import Broker, joined, numbered, until
from support.run_state import run_state_of


@pytest.fixture
def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Broker]:
    monkeypatch.setattr(backlog, "RECENT_MESSAGES", 2)
    broker = Broker(tmp_path / "broker")
    broker.start()
    yield broker
    broker.stop()


def record(step: int) -> ev.StepsCommitted:
    return ev.StepsCommitted("r", step, step, generation=1, ranges=(), slots=1)


def checkpoint(step: int) -> ev.CheckpointCommitted:
    return ev.CheckpointCommitted(f"r-{step}", step, "path", bytes=1, seconds=1.0)


SUBMITTED = ev.JobSubmitted("r", "train.py")
FINISHED = ev.JobFinished(run="r", outcome="stopped")
TRAINING = [SUBMITTED, *(event for step in range(8) for event in (record(step), checkpoint(step)))]


async def publish(bus: Bus, job: str, *events: ev.Event) -> None:
    for event in events:
        await bus.publish(job, event)


def events_of(received: list[Received], job: str = "j") -> list[ev.Event]:
    return [one.event for one in received if one.job == job]


@contextlib.asynccontextmanager
async def recording_service(bus: Bus) -> AsyncIterator[Runner[list[ev.Event]]]:
    def decide(state: list[ev.Event], item: ReducerInput) -> Decision[list[ev.Event]]:
        return Decision([*state, item.event] if isinstance(item.event, ev.Event) else state)

    service = Service(
        name="s",
        about="",
        initial=lambda _: [],
        decide=decide,
        history=HistoryHooks(mark_abridged=lambda now: now, merge=lambda now, full: full or now),
    )
    runner = Runner(service, bus)
    ended = asyncio.Event()
    task = asyncio.create_task(runner.run(ended))
    try:
        yield runner
    finally:
        ended.set()
        await task


async def test_records_keep_their_place_among_the_events(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.bus.follow._LEDGER_WAIT", TIMEOUT)
    async with joined(broker.endpoint) as bus, joined(broker.endpoint) as other:
        received: list[Received] = []
        await publish(bus, "j", *TRAINING[:5])
        await other.follow(received.append)
        await publish(bus, "j", *TRAINING[5:10])
        broker.kill()
        broker.start()
        await publish(bus, "j", *TRAINING[10:])
        await until(lambda: len(received) == len(TRAINING))
        assert events_of(received) == events_of(await bus.backlog()) == TRAINING


async def test_abridged_read_has_the_recent_events_and_the_latest_of_an_idle_job(
    broker: Broker,
) -> None:
    async with joined(broker.endpoint) as bus:
        for job in ("idle", "j"):
            await publish(bus, job, *TRAINING)
        received: list[Received] = []
        assert (await bus.follow(received.append, abridged=True)).is_abridged
        await publish(bus, "j", record(8), checkpoint(8))
        await until(lambda: checkpoint(8) in events_of(received))
        assert events_of(received, "idle") == [SUBMITTED, *TRAINING[-2:]]
        assert events_of(received) == [SUBMITTED, *TRAINING[-4:], record(8), checkpoint(8)]


async def test_abridged_read_has_the_announcement_of_an_old_spare(broker: Broker) -> None:
    submitted = ev.JobSubmitted("r", "train.py", mode="restart")
    spare = ev.NodeReady("spare", "r", ())
    worlds = [
        ev.WorldChanged(
            day,
            "r",
            "running",
            mode="restart",
            worked_seconds=86_400.0 * day,
            spare_announcements=(3,),
        )
        for day in range(1, 5)
    ]
    async with joined(broker.endpoint) as bus:
        await publish(bus, "j", submitted, ev.NodeReady("member", "r", ()), spare, *worlds)
        received: list[Received] = []
        await bus.read(received.append, abridged=True)
        assert events_of(received) == [submitted, spare, *worlds[-2:]]


async def test_service_loads_the_whole_history_while_events_arrive(broker: Broker) -> None:
    later = [record(step) for step in range(8, 60)]
    async with joined(broker.endpoint) as bus:
        await publish(bus, "j", *TRAINING)
        async with recording_service(bus) as runner:
            await publish(bus, "j", *later)
            await until(lambda: runner.states == {"j": TRAINING + later})


async def test_full_ledger_discards_only_its_oldest_records(broker: Broker) -> None:
    async with joined(broker.endpoint) as bus:
        config = (await bus._ledger._info(bus._ledger.name))["config"]
        assert config["max_bytes"] > 0
        await bus._ledger._call(f"UPDATE.{config['name']}", config | {"max_bytes": 900})
        await publish(bus, "j", *TRAINING)
        assert events_of(await bus.backlog()) == [
            SUBMITTED,
            *map(checkpoint, range(7)),
            *TRAINING[-2:],
        ]


@pytest.mark.parametrize("lost", ["ledger", "event log"])
async def test_subscription_continues_when_one_stream_is_lost(broker: Broker, lost: str) -> None:
    async with joined(broker.endpoint) as bus, joined(broker.endpoint) as other:
        received: list[Received] = []
        await publish(bus, "j", numbered(0), record(0))
        await other.follow(received.append)
        stream = bus._ledger if lost == "ledger" else bus._event_log
        await stream._call(f"DELETE.{stream.name}")
        later = [numbered(1), record(1)]
        for event in later:
            bus.post("j", event)
        await until(lambda: events_of(received)[2:] == later)
        assert events_of(await other.backlog()) == (
            [numbered(0), *later] if lost == "ledger" else later
        )


async def test_only_finished_jobs_expire(broker: Broker) -> None:
    kept = {
        "waiting": [SUBMITTED],
        "resumed": [
            SUBMITTED,
            record(0),
            FINISHED,
            ev.JobSubmitted("next", "train.py"),
            ev.JobExpired("r"),
        ],
        "leases": [SUBMITTED, ev.LeaseGranted("r", 1, ()), FINISHED],
    }
    finished = [*TRAINING, FINISHED]
    async with joined(broker.endpoint) as bus, recording_service(bus) as runner:
        for job, events in {"j": finished, **kept}.items():
            await publish(bus, job, *events)
        due = time.time() + lifecycle.RETENTION_SECONDS
        await expire_jobs(bus, due - 3600)
        assert events_of(await bus.backlog()) == finished
        await expire_jobs(bus, due)
        assert events_of(await bus.backlog()) == [ev.JobExpired("r")]
        await until(lambda: runner.states.keys() == kept.keys())
        await expire_jobs(bus, due + lifecycle.RETENTION_SECONDS)
        remaining = await bus.backlog()
        assert {one.job: events_of(remaining, one.job) for one in remaining} == kept


async def test_interrupted_expiry_is_completed_and_spares_a_new_request(broker: Broker) -> None:
    later = [ev.JobExpired("r"), ev.RunRequested(spec=SUBMITTED, after=0)]
    async with joined(broker.endpoint) as bus:
        await publish(bus, "j", SUBMITTED, FINISHED, *later)
        assert run_state_of(await bus.backlog()) == lifecycle.RunState()
        await expire_jobs(bus, time.time())
        assert events_of(await bus.backlog()) == later
        await bus.publish("j", SUBMITTED, expect_last=0)


@pytest.mark.parametrize(
    ("mode", "events_per_failure"),
    [("restart", 3), pytest.param("ring", 11, marks=pytest.mark.slow)],
)
async def test_abridged_log_grows_only_by_a_few_events_per_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: ev.Mode, events_per_failure: int
) -> None:
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "bench")
    long_run = importlib.import_module("benchlib.scale.long_run")
    counts = []
    for failures in (2, 3):
        broker = long_run.UnsyncedBroker(tmp_path / str(failures))
        run = long_run.LongRun(ev.JobSubmitted(long_run.RUN, "train.py", mode=mode), nodes=1)
        received: list[Received] = []
        try:
            async with joined(broker.start()) as bus:
                await long_run.store(bus.endpoint, run.events((8 * failures + 4) * long_run.HOUR))
                await bus.read(received.append, abridged=True)
        finally:
            broker.stop()
        counts.append(len(received))
    assert counts[1] - counts[0] == events_per_failure
