"""What a thousand workers cost who are only there: `python bench/heartbeats.py --workers 1000 --json`.

Real broker, real services, a real job, and simulated workers and agents (crowd.py): each has a connection of its
own, is registered, listens to what real ones listen to and beats as often as they do. Two things are measured:

    cpu            share of one core that the broker and each service use while nothing happens, and their memory
    delivered_ms   one worker's exit is published: until the world without it has come to each of the others. All
                   arrivals of all events together: with 20 events of 1,000 workers the p99 is over 20,000 arrivals
    first_ms       the part of it until the first of them has it: storing, decision, storing, and the way to the first

What a receiver does with a world is not in it, as on a thousand hosts it would be done at the same time; `decode_ms`
says what it takes to decode one.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil
from harness import machine
from harness.crowd import BEAT, WITHIN, Crowd
from harness.figures import median_and_max, quantiles
from harness.job import NAME, Job, Log, wait_for
from harness.offspring import Offspring

from reknit.bus.bus_thread import BusThread
from reknit.events import (
    AREAS,
    AgentJoined,
    JobSubmitted,
    Range,
    StepsCommitted,
    Terms,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
    heartbeats,
)
from reknit.runtime import msgpack_codec

RUN = "r1"
SLOTS = 8000
A_NODE = 8
"""Workers of one agent."""
BAR_MS = 100.0
STEPS = 20
"""Steps that are said to be committed between two events."""
CALM = 3.0
"""Seconds from the first world until processor time is taken."""
PAUSE = 1.0
"""Seconds between two events."""


@dataclass(frozen=True)
class Event:
    """One exit and the world that followed; milliseconds from its publication.

    Attributes:
        stages_ms: until the exit was on the log, the world was decided, and it was on the log (wall times).
        arrivals: workers and agents that got the world.
        load_1m: load of the machine right before.
        others: share of the machine that others used meanwhile.
    """

    victim: str
    stages_ms: tuple[float, float, float]
    first_ms: float
    p50_ms: float | None
    p99_ms: float | None
    max_ms: float
    arrivals: int
    load_1m: float
    others: float


@dataclass(frozen=True)
class Town:
    """A job of simulated workers, as its benchmark sees it."""

    bus: BusThread
    log: Log
    crowd: Crowd
    offspring: Offspring

    @property
    def world(self) -> WorldChanged:
        """The newest world."""
        return self.log.of(WorldChanged)[-1]


def nodes_of(workers: int) -> dict[str, list[str]]:
    """Node -> its workers."""
    names = [(f"n{i // A_NODE}", f"n{i // A_NODE}-{i % A_NODE}") for i in range(workers)]
    return {node: [name for _, name in group] for node, group in itertools.groupby(names, key=lambda pair: pair[0])}


def enter(bus: BusThread, nodes: dict[str, list[str]], ids: dict[str, int], listener: int) -> None:
    """Submit the job and register all."""
    workers = [name for names in nodes.values() for name in names]
    spec = JobSubmitted(
        run=RUN,
        script="train.py",
        min_nodes=1,
        max_nodes=len(nodes),
        nproc_per_node=A_NODE,
        max_restarts=1_000_000,
        last_call=WITHIN,
        gossip="train",
    )
    bus.publish(NAME, spec)
    for number, node in enumerate(nodes):
        address = f"127.2.{number // 250}.{number % 250 + 1}"
        agent = AgentJoined(
            node=node,
            run=RUN,
            host=address,
            pid=1,
            nproc=len(nodes[node]),
            client_id=ids[f"@{node}"],
            gossip=f"{address}:9",
        )
        bus.post(NAME, agent)
    terms = Terms(slots=SLOTS, micro_batch=1, samples=SLOTS * 1000, epochs=1, seed=0, parameters=("w float32 4x2",))
    for number, name in enumerate(workers):
        node = name.rpartition("-")[0]
        bus.post(NAME, WorkerStarted(worker=name, incarnation=1, node=node, pid=number + 2))
        registered = WorkerRegistered(
            worker=name,
            incarnation=1,
            node=node,
            run=RUN,
            pid=number + 2,
            address=f"127.1.{number // 250}.{number % 250 + 1}:{listener}",
            terms=terms,
            client_id=ids[name],
        )
        bus.post(NAME, registered)
    if not bus.call(lambda b: b.flush(WITHIN), timeout=WITHIN):
        raise TimeoutError(f"not all are registered within {WITHIN:g} s")


@contextlib.contextmanager
def listener() -> Iterator[int]:
    """Accept connections on every address of the loopback, since workers are dialled; gives the port."""
    with socket.create_server(("0.0.0.0", 0), backlog=1024) as server:  # noqa: S104 - the machine's loopback is 127/8
        server.settimeout(0.2)
        ended = threading.Event()

        def accept() -> None:
            while not ended.is_set():
                with contextlib.suppress(TimeoutError):
                    server.accept()[0].close()

        thread = threading.Thread(target=accept, daemon=True)
        thread.start()
        try:
            yield server.getsockname()[1]
        finally:
            ended.set()
            thread.join()


def exits(town: Town, victims: Sequence[str]) -> tuple[list[Event], list[float]]:
    """Let one worker after the other end and see the world without it come to all.

    Returns:
        The events, and the milliseconds of all arrivals.

    Raises:
        RuntimeError: another world came.
    """
    found: list[Event] = []
    arrivals: list[float] = []
    for number, victim in enumerate(victims, 1):
        world, seq = town.world, town.log.places(WorldChanged)[-1]
        commit(town, number)
        time.sleep(PAUSE)
        load, busy = machine.load(), machine.Busy.now(town.offspring)
        pid = next(member.pid for member in world.members if member.worker == victim)
        node = victim.rpartition("-")[0]
        ended = WorkerExited(worker=victim, incarnation=1, node=node, pid=pid, code=-9, signal="SIGKILL")
        town.crowd.tell({"end": victim})
        began, wall = time.monotonic(), time.time()
        town.bus.publish(NAME, ended)
        took = [1e3 * (moment - began) for moment in town.crowd.arrivals(seq)]
        others = round(machine.Busy.now(town.offspring).others_since(busy), 2)
        p50, p99 = quantiles(took, (0.5, 0.99))
        wait_for("the world", lambda before=world: town.world.generation > before.generation, WITHIN)
        stages = stages_ms(town.log, wall)
        found.append(Event(victim, stages, round(min(took), 1), p50, p99, round(max(took), 1), len(took), load, others))
        print(found[-1], file=sys.stderr, flush=True)
        arrivals += took
        if town.world.generation != world.generation + 1 or town.world.removed != (victim,):
            raise RuntimeError(f"{victim} ended, and {town.world.removed} left the world: {town.world.reason}")
        town.crowd.tell({"generation": town.world.generation})
    return found, arrivals


def stages_ms(log: Log, began: float) -> tuple[float, float, float]:
    """Return when the newest exit was stored, and the newest world published and stored, in ms from a wall time."""
    ended = next(r for r in reversed(log.received) if isinstance(r.event, WorkerExited))
    world = next(r for r in reversed(log.received) if isinstance(r.event, WorldChanged))
    exit_, said, stored = (round(1e3 * (at - began), 1) for at in (ended.stored, world.time, world.stored))
    return exit_, said, stored


def commit(town: Town, number: int) -> None:
    """Say that the next steps were committed, by the first worker of the world."""
    ranges = (Range(worker=town.world.members[0].worker, first=0, end=SLOTS),)
    first = number * STEPS
    event = StepsCommitted(
        run=RUN, first=first, last=first + STEPS - 1, generation=town.world.generation, ranges=ranges, slots=SLOTS
    )
    town.bus.publish(NAME, event)


def decode_ms(world: WorldChanged) -> float:
    """Return what it takes to decode a world, the shortest of some times."""
    data = msgpack_codec.encode(world)
    took = []
    for _ in range(20):
        began = time.perf_counter()
        msgpack_codec.decode(data, AREAS["world"])
        took.append(time.perf_counter() - began)
    return round(1e3 * min(took), 2)


def measured(workers: int, events: int, seconds: float, many: int, keep: Path | None = None) -> dict[str, Any]:
    """Measure and return the document that is printed.

    Args:
        workers: how many.
        events: workers that end.
        seconds: over which processor time is taken.
        many: processes that the workers share.
        keep: keep the job's folder here.
    """
    nodes = nodes_of(workers)
    document: dict[str, Any] = {"workers": workers, "agents": len(nodes), "machine": machine.describe()}
    with (
        tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as path,
        Offspring() as offspring,
        listener() as port,
    ):
        folder = keep or Path(path)
        folder.mkdir(parents=True, exist_ok=True)
        job = Job(offspring, folder, "steps_tiny.py")
        job.start_plane()
        with job.listening() as (bus, log):
            endpoint = job.endpoint()
            assert endpoint is not None
            crowd = Crowd(offspring, folder, endpoint, nodes, many)
            ids = crowd.connected()
            began = time.monotonic()
            enter(bus, nodes, ids, port)
            document["formation_s"] = round(max(crowd.arrivals(0)) - began, 2)
            town = Town(bus, log, crowd, offspring)
            wait_for("the first world", lambda: log.of(WorldChanged), WITHIN)
            if len(town.world.members) != workers:
                raise RuntimeError(f"the first world has {len(town.world.members)} members: {town.world.reason}")
            crowd.tell({"generation": town.world.generation})
            commit(town, 0)
            parts = {name: [pid] for name, pid in job.plane().items()} | {"crowd": crowd.pids}
            time.sleep(CALM)
            document |= calm(parts, seconds, offspring)
            document["beats_a_second"] = round((workers / heartbeats.one_in(workers) + len(nodes)) / BEAT)
            if len(log.of(WorldChanged)) > 1:
                raise RuntimeError(f"the world changed though nothing happened: {town.world.reason}")
            each = [name for names in itertools.zip_longest(*nodes.values()) for name in names if name]
            found, arrivals = exits(town, each[1 : events + 1])
            document["memory_mib"] = memory(parts)
            document["world_bytes"] = len(msgpack_codec.encode(town.world))
            document["decode_ms"] = decode_ms(town.world)
        job.stop()
    document["delivered_ms"] = dict(zip(("p50", "p99", "max"), quantiles(arrivals, (0.5, 0.99, 1.0)), strict=True))
    document["first_ms"] = median_and_max([event.first_ms for event in found], 1)
    document["events"] = [asdict(event) for event in found]
    document["load_1m_at_end"] = machine.load()
    return document


def calm(parts: dict[str, list[int]], seconds: float, own: Offspring) -> dict[str, Any]:
    """Return the share of one core that each group of processes uses in the next seconds, and what others do."""
    before, busy = {name: _used(pids) for name, pids in parts.items()}, machine.Busy.now(own)
    began = time.monotonic()
    time.sleep(seconds)
    took = time.monotonic() - began
    cpu = {name: round((_used(pids) - before[name]) / took, 3) for name, pids in parts.items()}
    return {"cpu": cpu, "others": round(machine.Busy.now(own).others_since(busy), 2)}


def _used(pids: Sequence[int]) -> float:
    times = [psutil.Process(pid).cpu_times() for pid in pids]
    return sum(one.user + one.system for one in times)


def memory(parts: dict[str, list[int]]) -> dict[str, int]:
    """Return the resident memory of each group of processes in MiB."""
    return {
        name: round(sum(psutil.Process(pid).memory_info().rss for pid in pids) / 2**20) for name, pids in parts.items()
    }


def misses(document: dict[str, Any]) -> list[str]:
    """Say which parts of the bar are missed."""
    took = document["delivered_ms"]["p99"]
    return (
        [] if took is not None and took <= BAR_MS else [f"a world came to all within {took} ms (p99), bar {BAR_MS:g}"]
    )


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=f"Exit status 1 if the p99 of delivered_ms is over {BAR_MS:g} ms, or the world changes in another "
        "way than it should. The bar is meant for 1,000 workers on a machine with two cores that does nothing else.",
    )
    parser.add_argument("--workers", type=int, default=1000, help=f"a multiple of {A_NODE}")
    parser.add_argument("--events", type=int, default=20, help="workers that end")
    parser.add_argument("--seconds", type=float, default=20.0, help="over which processor time is taken")
    parser.add_argument("--processes", type=int, default=2, help="that the simulated workers share")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the job's folder (REKNIT_HOME) here")
    parser.add_argument("--json", action="store_true", help="one JSON document on stdout")
    args = parser.parse_args()
    if args.workers % A_NODE or args.workers <= args.events:
        parser.error(f"--workers must be a multiple of {A_NODE} and more than --events")
    document = measured(args.workers, args.events, args.seconds, args.processes, args.keep and args.keep.absolute())
    document["bar"] = f"delivered to all within {BAR_MS:g} ms (p99)"
    document["misses"] = misses(document)
    short = {name: document[name] for name in ("cpu", "memory_mib", "first_ms", "delivered_ms")}
    print(json.dumps(document if args.json else short, indent=2))
    for miss in document["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if document["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
