"""The events of a failure-free run, as input for the sample ledger."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from reknit.bus.bus import Received
from reknit.events import Event, JobFinished, JobSubmitted, Logged, RunConfiguration, StepsCommitted
from reknit.job.ledger.exactly_once import Proof, prove
from reknit.job.ledger.history import RunHistories, read_history
from reknit.job.sampling.micro_batch_assignment import split
from support.services.history import chain_of, member, registered, world

# 5 steps per epoch. The last step has 2 samples.
TERMS = RunConfiguration(slots=4, micro_batch=3, samples=50, epochs=2, seed=7)


def verify(events: Iterable[Event | Logged]) -> Proof:
    """Verify the latest run of an event log that fits in memory."""
    runs = RunHistories(None, set())
    for number, item in enumerate(events, start=1):
        if isinstance(item, Event):
            runs.add(item, number)
        else:
            runs.add(item.event, item.seq)
    return prove(runs.latest)


def baseline_events(finish: bool = True, steps: int = 10) -> list[Event]:
    """Return the events of a two-worker run with one record per step.

    Step `s` has the sequence number `s + 5`.
    """
    events: list[Event] = [JobSubmitted(run="r1", script="t.py")]
    events += [registered("a", TERMS), registered("b", TERMS), world(1, member("a"), member("b"))]
    for step in range(steps):
        events.append(
            StepsCommitted(
                run="r1",
                first=step,
                last=step,
                generation=1,
                ranges=split(4, ["a", "b"]),
                slots=4,
                chains=(chain_of(step),),
            )
        )
    return [*events, JobFinished(run="r1", outcome="completed", step=steps)] if finish else events


def read_with(recent: int, events: list[Event]) -> tuple[Proof, int]:
    """Verify the events while keeping only `recent` records in memory.

    Return the proof and the number of passes.
    """
    times = 0

    async def log(sink: Callable[[Logged], None]) -> None:
        nonlocal times
        times += 1
        for seq, event in enumerate(events, start=1):
            sink(Received(event, "j", seq, "", "", 0.0, ""))

    return prove(asyncio.run(read_history(log, recent))), times
