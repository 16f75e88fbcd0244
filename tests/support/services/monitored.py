"""Publishes the events and heartbeats of a two-worker job for monitor tests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from reknit.bus.bus import Bus
from reknit.events import JobSubmitted, ProcessStateChanged, RunConfiguration, WorkerHeartbeat
from support.services.history import member, registered, world

TERMS = RunConfiguration(slots=4, micro_batch=5, samples=100, epochs=2, seed=1)
STUCK = ProcessStateChanged(worker="b", incarnation=1, node="n", state="T stopped")
RUNS = ProcessStateChanged(worker="b", incarnation=1, node="n", state="R running")


async def submit_job(bus: Bus) -> None:
    await bus.publish("j", JobSubmitted(run="r1", script="t.py", max_nodes=2))
    for worker in "ab":
        await bus.publish("j", registered(worker, TERMS))
    await bus.publish("j", world(1, member("a"), member("b")))


async def send_heartbeats(bus: Bus) -> None:
    for worker in "ab":
        heartbeat = WorkerHeartbeat(
            worker=worker,
            incarnation=1,
            generation=1,
            step=3,
            committed=3,
            phase="reduce",
            rate=123.0,
            step_seconds=0.05,
            compute_seconds=0.01,
            slots=2,
            loss=0.25,
            rss=1 << 20,
        )
        await bus.send_heartbeat("j", heartbeat)


@contextlib.asynccontextmanager
async def sending_heartbeats(bus: Bus) -> AsyncIterator[None]:
    async def send_forever() -> None:
        while True:
            await send_heartbeats(bus)
            await asyncio.sleep(0.25)

    task = asyncio.create_task(send_forever())
    try:
        yield
    finally:
        task.cancel()
