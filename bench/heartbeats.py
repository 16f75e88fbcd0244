"""Measures the control plane's load with 1,000 workers.

The broker, the services and the job are real; the workers and agents are simulated (see
benchlib/simulated_members.py). Each has its own connection, registers, subscribes to the same
subjects as a real one, and sends heartbeats at the same rate.

    cpu            The fraction of a core that the broker and each service use while no membership
                   changes.
    delivered_ms   Time from publishing a worker's exit until each other member receives the new
                   membership. With 20 exits and 1,000 workers, the p99 is computed over 20,000
                   deliveries.
    first_ms       Time until the first member receives the new membership.

These times exclude the receiver's processing, which would run in parallel on real hosts.
`decode_ms` is the time to decode one membership.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import socket
import statistics
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil

from benchlib import machine
from benchlib.job import NAME, BenchJob, Log, workspace
from benchlib.simulated_members import BEAT, WITHIN, SimulatedMembers
from benchlib.summaries import median_and_max, quantiles
from harness import waiting
from harness.sandbox import Sandbox
from reknit._utils import msgpack_codec
from reknit.bus.bus_thread import BusThread
from reknit.events import (
    AREAS,
    AgentJoined,
    JobSubmitted,
    Range,
    RunConfiguration,
    StepsCommitted,
    WorkerExited,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
    heartbeats,
)

RUN = "r1"
SLOTS = 8000
WORKERS_PER_NODE = 8
"""Number of workers per simulated node."""
MAX_DELIVERY_RATIO = 1.7
"""The time from an exit to the p99 of the deliveries, relative to the broker's part of it."""
MAX_BYTES_PER_WORKER = 90
"""The size of a membership, which determines the broker's part."""
TARGETS = (
    f"a delivery takes at most {MAX_DELIVERY_RATIO} times the broker's part of it, and a "
    f"membership has at most {MAX_BYTES_PER_WORKER} bytes per worker"
)
STEPS = 20
"""Number of steps that are reported as committed between two worker exits."""
SETTLE_SECONDS = 3.0
"""Seconds between the first membership and the start of the CPU measurement."""
PAUSE = 1.0
"""Seconds between two worker exits."""


@dataclass(frozen=True)
class Event:
    """The times of the membership change after a worker's exit, in milliseconds after the exit.

    Attributes:
        stages_ms: Times at which the exit was stored, the membership was published, and it was
            stored.
        arrivals: The number of workers and agents that received the membership.
        load_1m: The machine's load average just before the exit.
        others: The fraction of CPU time that other processes used during the change.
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
class SimulatedJob:
    """A job with a real control plane and simulated workers."""

    bus: BusThread
    log: Log
    members: SimulatedMembers
    sandbox: Sandbox

    @property
    def world(self) -> WorldChanged:
        """The job's latest membership."""
        return self.log.of(WorldChanged)[-1]


def nodes_of(workers: int) -> dict[str, list[str]]:
    """Return the worker IDs of each simulated node."""
    names = [
        (f"n{i // WORKERS_PER_NODE}", f"n{i // WORKERS_PER_NODE}-{i % WORKERS_PER_NODE}")
        for i in range(workers)
    ]
    return {
        node: [name for _, name in group]
        for node, group in itertools.groupby(names, key=lambda pair: pair[0])
    }


def register_all(
    bus: BusThread, nodes: dict[str, list[str]], ids: dict[str, int], listener: int
) -> None:
    """Submit the job, and register all simulated agents and workers."""
    workers = [name for names in nodes.values() for name in names]
    spec = JobSubmitted(
        run=RUN,
        script="train.py",
        min_nodes=1,
        max_nodes=len(nodes),
        nproc_per_node=WORKERS_PER_NODE,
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
            gossip_address=f"{address}:9",
        )
        bus.post(NAME, agent)
    terms = RunConfiguration(
        slots=SLOTS,
        micro_batch=1,
        samples=SLOTS * 1000,
        epochs=1,
        seed=0,
        parameters=("w float32 4x2",),
    )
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
        raise TimeoutError(f"failed to register all workers within {WITHIN:g} s")


@contextlib.contextmanager
def listener() -> Iterator[int]:
    """Accept TCP probes of the simulated workers on all loopback addresses, and yield the port."""
    with socket.create_server(("0.0.0.0", 0), backlog=1024) as server:  # noqa: S104 - Workers use many 127/8 addresses.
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


def exits(cluster: SimulatedJob, victims: Sequence[str]) -> tuple[list[Event], list[float]]:
    """Make the workers exit one after another, and measure the delivery of each membership change.

    Returns:
        The measurements of each exit, and the latency of every delivery in milliseconds.

    Raises:
        RuntimeError: If an unexpected membership change occurs.
    """
    found: list[Event] = []
    arrivals: list[float] = []
    for number, victim in enumerate(victims, 1):
        world, seq = cluster.world, cluster.log.places(WorldChanged)[-1]
        commit(cluster, number)
        time.sleep(PAUSE)
        load, busy = machine.load(), machine.Busy.now(cluster.sandbox)
        pid = next(member.pid for member in world.members if member.worker == victim)
        node = victim.rpartition("-")[0]
        ended = WorkerExited(
            worker=victim, incarnation=1, node=node, pid=pid, code=-9, signal="SIGKILL"
        )
        cluster.members.send({"end": victim})
        start_time, wall = time.monotonic(), time.time()
        cluster.bus.publish(NAME, ended)
        took = [1e3 * (moment - start_time) for moment in cluster.members.arrivals(seq)]
        others = round(machine.Busy.now(cluster.sandbox).others_since(busy), 2)
        p50, p99 = quantiles(took, (0.5, 0.99))
        waiting.until(
            lambda before=world: cluster.world.generation > before.generation,
            "the membership change",
            WITHIN,
        )
        stages = stages_ms(cluster.log, wall)
        found.append(
            Event(
                victim,
                stages,
                round(min(took), 1),
                p50,
                p99,
                round(max(took), 1),
                len(took),
                load,
                others,
            )
        )
        print(found[-1], file=sys.stderr, flush=True)
        arrivals += took
        if cluster.world.generation != world.generation + 1 or cluster.world.removed != (victim,):
            raise RuntimeError(
                f"{victim} exited, but {cluster.world.removed} were removed: {cluster.world.reason}"
            )
        cluster.members.send({"generation": cluster.world.generation})
    return found, arrivals


def stages_ms(log: Log, start_time: float) -> tuple[float, float, float]:
    """Return when the latest exit was stored, and when its membership was published and stored."""
    ended = next(r for r in reversed(log.received) if isinstance(r.event, WorkerExited))
    world = next(r for r in reversed(log.received) if isinstance(r.event, WorldChanged))
    exit_, published, stored = (
        round(1e3 * (at - start_time), 1) for at in (ended.stored, world.time, world.stored)
    )
    return exit_, published, stored


def commit(cluster: SimulatedJob, number: int) -> None:
    """Publish, on behalf of the first member, that the next steps were committed."""
    ranges = (Range(worker=cluster.world.members[0].worker, first=0, end=SLOTS),)
    first = number * STEPS
    event = StepsCommitted(
        run=RUN,
        first=first,
        last=first + STEPS - 1,
        generation=cluster.world.generation,
        ranges=ranges,
        slots=SLOTS,
    )
    cluster.bus.publish(NAME, event)


def decode_ms(world: WorldChanged) -> float:
    """Return the milliseconds needed to decode a membership event, as the best of 20 runs."""
    data = msgpack_codec.encode(world)
    took = []
    for _ in range(20):
        start_time = time.perf_counter()
        msgpack_codec.decode(data, AREAS["world"])
        took.append(time.perf_counter() - start_time)
    return round(1e3 * min(took), 2)


def measured(
    workers: int, events: int, seconds: float, processes: int, keep: Path | None = None
) -> dict[str, Any]:
    """Run the benchmark and return its JSON report.

    Args:
        workers: The number of simulated workers.
        events: The number of workers that exit.
        seconds: The duration of the CPU measurement.
        processes: The number of processes that host the simulated workers.
        keep: If given, the directory in which the job's state is kept.
    """
    nodes = nodes_of(workers)
    document: dict[str, Any] = {
        "workers": workers,
        "agents": len(nodes),
        "machine": machine.describe(),
    }
    with workspace(keep) as sandbox, listener() as port:
        job = BenchJob(sandbox, "train.py")  # No node starts, so the script need not exist.
        job.up()
        with job.listening() as (bus, log):
            endpoint = job.endpoint()
            assert endpoint is not None
            members = SimulatedMembers(sandbox, endpoint, nodes, processes)
            ids = members.connected()
            start_time = time.monotonic()
            register_all(bus, nodes, ids, port)
            document["formation_s"] = round(max(members.arrivals(0)) - start_time, 2)
            cluster = SimulatedJob(bus, log, members, sandbox)
            waiting.until(lambda: log.of(WorldChanged), "the first membership", WITHIN)
            if len(cluster.world.members) != workers:
                raise RuntimeError(
                    f"the first membership has only {len(cluster.world.members)} members: "
                    f"{cluster.world.reason}"
                )
            members.send({"generation": cluster.world.generation})
            commit(cluster, 0)
            parts = {name: [pid] for name, pid in job.plane().items()} | {"members": members.pids}
            time.sleep(SETTLE_SECONDS)
            document |= idle_cpu(parts, seconds, sandbox)
            document["beats_a_second"] = round(
                (workers / heartbeats.heartbeat_stride(workers) + len(nodes)) / BEAT
            )
            if len(log.of(WorldChanged)) > 1:
                raise RuntimeError(f"unexpected membership change: {cluster.world.reason}")
            each = [
                name for names in itertools.zip_longest(*nodes.values()) for name in names if name
            ]
            found, arrivals = exits(cluster, each[1 : events + 1])
            document["memory_mib"] = memory(parts)
            document["world_bytes"] = len(msgpack_codec.encode(cluster.world))
            document["decode_ms"] = decode_ms(cluster.world)
        job.terminate()
    document["delivered_ms"] = dict(
        zip(("p50", "p99", "max"), quantiles(arrivals, (0.5, 0.99, 1.0)), strict=True)
    )
    document["first_ms"] = median_and_max([event.first_ms for event in found], 1)
    document["events"] = [asdict(event) for event in found]
    document["load_1m_at_end"] = machine.load()
    return document


def idle_cpu(parts: dict[str, list[int]], seconds: float, own: Sandbox) -> dict[str, Any]:
    """Measure the CPU use of each group of processes, in cores, and that of unrelated processes."""
    before, busy = {name: _used(pids) for name, pids in parts.items()}, machine.Busy.now(own)
    start_time = time.monotonic()
    time.sleep(seconds)
    took = time.monotonic() - start_time
    cpu = {name: round((_used(pids) - before[name]) / took, 3) for name, pids in parts.items()}
    return {"cpu": cpu, "others": round(machine.Busy.now(own).others_since(busy), 2)}


def _used(pids: Sequence[int]) -> float:
    times = [psutil.Process(pid).cpu_times() for pid in pids]
    return sum(used.user + used.system for used in times)


def memory(parts: dict[str, list[int]]) -> dict[str, int]:
    """Return the resident memory of each group of processes in MiB."""
    return {
        name: round(sum(psutil.Process(pid).memory_info().rss for pid in pids) / 2**20)
        for name, pids in parts.items()
    }


def misses(document: dict[str, Any]) -> list[str]:
    """Return a message for each of the `TARGETS` that a report misses."""
    ratios = []
    for event in document["events"]:
        _, published_ms, _ = event["stages_ms"]
        ratios.append(event["p99_ms"] / (event["p99_ms"] - published_ms))
    messages = []
    if (ratio := statistics.median(ratios)) > MAX_DELIVERY_RATIO:
        messages.append(
            f"a delivery takes {ratio:.2f} times the broker's part; the limit is "
            f"{MAX_DELIVERY_RATIO}"
        )
    if (size := document["world_bytes"] / document["workers"]) > MAX_BYTES_PER_WORKER:
        messages.append(
            f"a membership has {size:.0f} bytes per worker; the limit is {MAX_BYTES_PER_WORKER}"
        )
    return messages


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(__doc__ or "").splitlines()[0],
        epilog=(
            f"Exits with 1 after an unexpected membership change, or unless {TARGETS}. The limits "
            "assume 1,000 workers."
        ),
    )
    parser.add_argument(
        "--workers",
        type=int,
        default=1000,
        help=f"number of simulated workers; must be a multiple of {WORKERS_PER_NODE}",
    )
    parser.add_argument("--events", type=int, default=20, help="number of workers that exit")
    parser.add_argument(
        "--seconds", type=float, default=20.0, help="duration of the CPU measurement"
    )
    parser.add_argument(
        "--processes",
        type=int,
        default=2,
        help="number of processes that host the simulated workers",
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help="keep the job's state directory (REKNIT_HOME) in DIR",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON on stdout")
    args = parser.parse_args()
    if args.workers % WORKERS_PER_NODE or args.workers <= args.events:
        parser.error(f"--workers must be a multiple of {WORKERS_PER_NODE} and more than --events")
    document = measured(
        args.workers, args.events, args.seconds, args.processes, args.keep and args.keep.absolute()
    )
    document["bar"] = TARGETS
    document["misses"] = misses(document)
    short = {name: document[name] for name in ("cpu", "memory_mib", "first_ms", "delivered_ms")}
    print(json.dumps(document if args.json else short, indent=2))
    for miss in document["misses"]:
        print(f"missed: {miss}", file=sys.stderr)
    return 1 if document["misses"] else 0


if __name__ == "__main__":
    sys.exit(main())
