"""The records of a calm run, for the ledger to read."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from reknit.bus.bus import Received
from reknit.events import Event, JobFinished, JobSubmitted, Logged, StepsCommitted, Terms
from reknit.ledger.exactly_once import prove, read
from reknit.ledger.report import Proof
from reknit.sampling.micro_batch_assignment import split
from support.services.history import chain_of, member, registered, world

TERMS = Terms(slots=4, micro_batch=3, samples=50, epochs=2, seed=7)  # 5 steps an epoch, the last of 2 samples


def calm(finish: bool = True, steps: int = 10) -> list[Event]:
    """A run of two workers, a record a step; sequence of step s in the log is s + 5."""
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
    """What is proved if all but so many records are forgotten, and how often the log had to be read for that."""
    times = 0

    async def log(sink: Callable[[Logged], None]) -> None:
        nonlocal times
        times += 1
        for seq, event in enumerate(events, start=1):
            sink(Received(event, "j", seq, "", "", 0.0, ""))

    return prove(asyncio.run(read(log, recent)).line()), times
