"""Keeps a job running when the broker fails.

The agent reports dead workers directly to the surviving workers, and it republishes its cached events if the broker
has lost the event log. `decision/broker_outage.py` holds the cache.
"""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import Future, ThreadPoolExecutor

from reknit.bus.bus import Bus
from reknit.config.child_process_env import RunContext
from reknit.events import Event, Member, WorldChanged, kind_of
from reknit.run.ring_repair_without_broker import PURPOSE, Death, left_out
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import ReknitError, StaleWorld
from reknit.worker.links import peer_connection
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.links.peer_authentication import Hello
from reknit.worker.process.liveness_lock import Lifeline

from .decision.broker_outage import EventCache, missing_events

# -------------------------------------------------------------------------------------- Reporting dead workers directly
# That is when the broker is away, elects a leader, or no membership service runs; the agent need not know which.


PATIENCE = 0.5  # seconds that membership has for the next world; it needs some milliseconds
_AT_ONCE = 32  # connections


class DeathNotices:
    """Follows the node's processes; `look` is called a few times a second and never waits."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._living: dict[int, tuple[str, Lifeline]] = {}  # pid -> worker, its lifeline
        self._dead: dict[Death, float] = {}  # since when
        self._sent: dict[tuple[Member, tuple[Death, ...]], Future[bool]] = {}
        self._pool = ThreadPoolExecutor(_AT_ONCE, thread_name_prefix="death-notice")

    def forked(self, worker: str, pid: int, line: Lifeline | None) -> None:
        """A process was started; without a lifeline nobody will know which ring it was in, and nothing is told."""
        if line is not None:
            self._living[pid] = worker, line

    def reaped(self, pid: int, code: int) -> None:
        """A process has ended; with 0 at the end of the run, where the others need no other ring."""
        if (known := self._living.pop(pid, None)) is not None and code != 0:
            worker, line = known
            self._dead[Death(worker, pid, line.note)] = time.monotonic()

    def look(self, world: WorldChanged | None) -> str:
        """Tell those of the newest world who do not know yet; returns what there is to say to people."""
        if world is None or not self._dead:
            return ""
        self._dead = {death: since for death, since in self._dead.items() if death.generation >= world.generation}
        due = tuple(death for death, since in self._dead.items() if time.monotonic() - since >= PATIENCE)
        dead = left_out(world, due, self._context.min_nodes)
        before, self._sent = self._sent, {}
        for member in (m for m in world.members if dead and m.worker not in dead):
            sent = before.get((member, due))
            if sent is None or (sent.done() and not sent.result()):
                sent = self._pool.submit(self._tell, member, world.generation, due)
            self._sent[member, due] = sent
        for key in before.keys() - self._sent.keys():
            before[key].cancel()
        news = dead and before.keys().isdisjoint(self._sent)
        return f"no new world has come: the others are told to go on without {', '.join(dead)}" if news else ""

    def close(self) -> None:
        """Tell nobody any more."""
        self._dead = {}
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _tell(self, member: Member, generation: int, deaths: tuple[Death, ...]) -> bool:
        context = self._context
        hello = Hello(context.job, PURPOSE, generation, context.node, 0, member.worker)
        with (
            contextlib.suppress(OSError, ReknitError),
            peer_connection.connect(
                member, hello, context.secret, given_up=lambda: not self._dead, made=id, tls=MutualTls.of(context)
            ) as sock,
        ):
            peer_connection.send(sock, {"deaths": msgpack_codec.encode(deaths)})
            return bool(peer_connection.receive(sock).get("ok"))
        return False


# ---------------------------------------------------------------------------------------------- Restoring the event log
# Several do it at the same time, and each event is stored once: by its id, the world by compare-and-set, so that nobody
# else's world can follow on an older one.


_AREAS = ("job", "world")
_DEADLINE = 60.0


async def restore_event_log(bus: Bus, job: str, known: EventCache) -> int:
    """Say again what the log lacks of the run; returns how many events that was."""
    there = [received.event for received in await bus.backlog(job=job, areas=_AREAS, deadline=_DEADLINE)]
    told = missing_events(known, there)
    for event in told:
        if isinstance(event, WorldChanged):
            await _fence(bus, job, event)
        else:
            await bus.publish(job, event, id=_message_id(known.run, event), deadline=_DEADLINE)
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


def _message_id(run: str, event: Event) -> str:
    """The same for all who say it; another one than at the first time, which the broker may still remember."""
    about = f"{getattr(event, 'worker', '')}/{getattr(event, 'incarnation', '')}"
    return f"again/{run}/{getattr(event, 'run', '')}/{kind_of(event)}/{about}"
