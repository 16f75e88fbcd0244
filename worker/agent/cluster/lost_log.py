"""The broker has lost the job's log: the agents, who remember the run, put it on the new one.

Several do it at the same time, and each event is stored once: by its id, the world by compare-and-set, so that nobody
else's world can follow on an older one.
"""

from __future__ import annotations

from reknit.bus.bus import Bus
from reknit.events import Event, WorldChanged, kind_of
from reknit.runtime.errors import StaleWorld

from .log_memory import Remembered, missing

_AREAS = ("job", "world")
_DEADLINE = 60.0


async def put_back(bus: Bus, job: str, known: Remembered) -> int:
    """Say again what the log lacks of the run; returns how many events that was."""
    there = [received.event for received in await bus.backlog(job=job, areas=_AREAS, deadline=_DEADLINE)]
    told = missing(known, there)
    for event in told:
        if isinstance(event, WorldChanged):
            await _fence(bus, job, event)
        else:
            await bus.publish(job, event, id=_id(known.run, event), deadline=_DEADLINE)
    return len(told)


async def _fence(bus: Bus, job: str, world: WorldChanged) -> None:
    """Append the newest world, unless one that is as new is there."""
    while True:
        last = await bus.last(job, WorldChanged, _DEADLINE)
        newest = last.event if last is not None else None
        if isinstance(newest, WorldChanged) and newest.generation >= world.generation:
            return
        try:
            after = last.seq if last is not None else 0
            await bus.publish(job, world, id=f"again/{world.generation}", expect_last=after, deadline=_DEADLINE)
        except StaleWorld:
            continue
        return


def _id(run: str, event: Event) -> str:
    """The same for all who say it; another one than at the first time, which the broker may still remember."""
    about = f"{getattr(event, 'worker', '')}/{getattr(event, 'incarnation', '')}"
    return f"again/{run}/{getattr(event, 'run', '')}/{kind_of(event)}/{about}"
