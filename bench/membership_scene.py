"""A job of several nodes that something happens to, and when each of its processes heard of it."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from hosts import Hosts
from job import Job, Log, wait_for
from offspring import Offspring

from reknit.bus.bus import Received
from reknit.events import AgentJoined, WorldChanged

NODES = 3
WITHIN = 60.0
WHOLE_WITHIN = 120.0
PAUSE = 0.05
NOTING = Path(__file__).resolve().parent / "noting"


@dataclass(frozen=True)
class Event:
    """One event and what came of it; milliseconds from the signal (taken right before it is sent).

    Attributes:
        victims: workers that it hit.
        delivered_ms: until all below had the world without them.
        subscriber_ms: a plain subscriber had it.
        workers_ms: each surviving worker, in no particular order.
        agents_ms: each surviving agent.
        worlds: worlds until all victims were out.
        stages: seconds to the first evidence, the first world, and its links.
        load_1m: load of the machine right before.
        others: share of the machine that others used from the event until all was delivered.
    """

    victims: tuple[str, ...]
    delivered_ms: float
    subscriber_ms: float
    workers_ms: tuple[float, ...]
    agents_ms: tuple[float, ...]
    worlds: int
    stages: dict[str, float]
    load_1m: float
    others: float


class Scene:
    """A job, where worlds arrive, and what can be done to it."""

    def __init__(self, offspring: Offspring, folder: Path, workers: int, hosts: Hosts | None = None) -> None:
        """Prepare; `begin` starts it."""
        self._offspring, self._hosts, self._workers = offspring, hosts, workers
        self._notes = folder / "arrivals.jsonl"
        self._notes.touch()
        (folder / "steps").mkdir()
        env = {"BENCH_NOTES": str(self._notes), "PYTHONPATH": str(NOTING)}
        self.job = Job(
            offspring,
            folder,
            "steps_tiny.py",
            [str(folder / "steps"), str(PAUSE)],
            workers=workers,
            nodes=NODES,
            flags=["--max-restarts", "1000000"],
            env=env,
            hosts=hosts,
        )
        self.log = Log()
        self._heard: dict[int, float] = {}

    @contextlib.contextmanager
    def begin(self) -> Iterator[None]:
        """Start the job and hear its events; it is stopped in the end."""
        self.job.start()
        with self.job.listening() as (_bus, log):
            self.log = log
            log.on_event(self._hear)
            yield
        self.job.stop()

    def _hear(self, received: Received) -> None:
        if isinstance(received.event, WorldChanged):
            self._heard[received.seq] = time.time()

    def heard_at(self, seq: int) -> float:
        """When this process, a plain subscriber, had the world of a sequence."""
        wait_for("the subscriber", lambda: seq in self._heard, WITHIN)
        return self._heard[seq]

    @property
    def world(self) -> WorldChanged:
        """The newest world."""
        return self.log.of(WorldChanged)[-1]

    def until_whole(self) -> WorldChanged:
        """Wait until all workers are active in one world, and processes of theirs that live."""

        def look() -> WorldChanged | None:
            worlds = self.log.of(WorldChanged)
            if not worlds or worlds[-1].status != "running" or len(worlds[-1].members) != NODES * self._workers:
                return None
            alive = set(self._offspring.alive())
            nodes = {m.node for m in worlds[-1].members}
            return (
                worlds[-1] if all(m.pid in alive for m in worlds[-1].members) and nodes == set(self.job.nodes) else None
            )

        return wait_for(f"{NODES * self._workers} workers in the world", look, WHOLE_WITHIN, every=0.05)

    def agents(self) -> dict[str, int]:
        """Node -> pid of its agent, as they announced themselves last."""
        return {e.node: e.pid for e in self.log.of(AgentJoined) if e.node in self.job.nodes}

    def kill(self, victims: Collection[str]) -> float:
        """SIGKILL these workers, one right after the other; when."""
        return self._kill([m.pid for m in self.world.members if m.worker in victims])

    def kill_agent(self, node: str) -> float:
        """SIGKILL a node's agent and its workers, one right after the other; when."""
        return self._kill([self.agents()[node], *(m.pid for m in self.world.members if m.node == node)])

    @staticmethod
    def _kill(pids: Sequence[int]) -> float:
        with contextlib.suppress(PermissionError):  # else the first to die take our turn, and the rest live on for long
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        at = time.time()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        return at

    def kill_node(self, node: str) -> float:
        """SIGKILL all processes of a node; when."""
        return self.job.kill_node(node)

    def silence(self, node: str) -> float:
        """Take the port of a node's host down; when."""
        assert self._hosts is not None
        return self._hosts.silence(self.job.host_of[node])

    def replace(self, node: str) -> None:
        """Start another node in the place of one that is gone."""
        self.job.kill_node(node)  # its launcher may be there still
        if self._hosts is not None:
            self._hosts.hear(self.job.host_of[node])
        self.job.replace_node(node)

    def arrivals(self, seq: int, pids: Collection[int]) -> dict[int, float]:
        """Wait until the world of a sequence has come to all of these processes; when to each."""

        def look() -> dict[int, float] | None:
            lines = map(json.loads, self._notes.read_text().splitlines())
            at = {line["pid"]: line["time"] for line in lines if line["seq"] == seq and line["pid"] in pids}
            return at if len(at) == len(pids) else None

        return wait_for(f"world {seq} to all of {sorted(pids)}", look, WITHIN, every=0.05)
