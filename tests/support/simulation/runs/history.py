"""One seeded history of a job, with its faults and the invariants of docs/design/membership.md."""

from __future__ import annotations

import dataclasses
import itertools
import random
import signal
from collections.abc import Generator

from reknit.bus.reducer_types import Publication, Tick
from reknit.events import JobSubmitted, NodeHeartbeat, UsableSizes
from reknit.job.run.terms import RENEW_SECONDS

from .log import SERVICE_CLOCK_RATE, Log
from .node import JOIN_TIMEOUT, SLEEP, STEPS, Node
from .storage import MID_COMMIT, Storage

ROUND_SECONDS = 2.5
_FAULTY_ROUNDS = 7
_MAX_ROUNDS = 200


class Violation(AssertionError):
    """An invariant does not hold."""


@dataclasses.dataclass
class _Task:
    node: Node
    steps: Generator[str | None]
    sleeps_until: float = 0.0


class History:
    """A simulated job.

    `seen` names the rare situations that have occurred, and `faults` lists the injected faults.
    """

    def __init__(self, seed: int, *, restricts_sizes: bool = False) -> None:
        self.seed = seed
        self.now = 1000.0
        self.unique = itertools.count(1).__next__
        self.storage = Storage()
        self.nodes: list[Node] = []
        self.brokers: dict[str, Log] = {}
        self.seen: set[str] = set()
        self.faults: list[tuple[float, str, str]] = []
        self._rng = random.Random(seed)
        self._logs: list[tuple[str, Log]] = []
        self._tasks: list[_Task] = []
        self._delayed: list[tuple[str, Log, Publication]] = []
        self._has_faults = True
        self._is_embedded = self._rng.random() < 0.7
        least, most = self._rng.choice([(1, 1), (1, 2), (1, 2), (2, 2), (2, 2), (2, 3)])
        self.usable_sizes: UsableSizes | None = None
        if restricts_sizes:
            least, most = 1, 3
            self.usable_sizes = UsableSizes(
                self._rng.choice([(1, 2), (2,), (1, 3)]), "the script requires it"
            )
        self.command = JobSubmitted(
            run="",
            script="train.py",
            mode="restart",
            min_nodes=least,
            max_nodes=most,
            last_call=1.0,
            unresponsive_timeout=2.5,
            join_timeout=JOIN_TIMEOUT * SERVICE_CLOCK_RATE,
        )

    def play(self) -> History:
        self._submit()
        for _ in range(_FAULTY_ROUNDS):
            self._round()
        return self.finish()

    def finish(self) -> History:
        """Stop injecting faults, and check how the job ends."""
        self._has_faults = False
        self._run_to_end()
        if not any(node.code == 0 for node in self.nodes):
            self._require(self._may_fail(), "the job failed without a competitor")
            requeued = self._submit()
            self._run_to_end()
            self._require(
                all(node.code == 0 for node in requeued), "a requeued job did not complete"
            )
        completed = {one.run for one in self.storage.acknowledged if one.step == STEPS}
        for node in self.nodes:
            self._require(
                node.code != 0 or node.memory.spec.run in completed, "exit code 0 without a result"
            )
        return self

    def spawn(self, node: Node, steps: Generator[str | None]) -> None:
        """Start an activity that uses the storage between any two of its steps."""
        self._tasks.append(_Task(node, steps))

    # Invariants

    def _require(self, condition: bool, problem: str) -> None:
        if not condition:
            raise Violation(f"seed {self.seed}: {problem}; faults: {self.faults}")

    def _may_fail(self) -> bool:
        """Return whether the run had a competitor, was left without a broker, or has met a
        documented limit.
        """
        has_competitor = any(
            fault in ("compete", "requeue", "partition") for _, fault, _ in self.faults
        )
        has_lost_broker = bool(self.seen & {"host not replaced", "offline beyond join_timeout"})
        has_met_limit = (
            "outdated survivor without storage" in self.seen
            or self._was_replaced_before_its_claim()
        )
        return has_competitor or has_lost_broker or has_met_limit

    def _was_replaced_before_its_claim(self) -> bool:
        """Return whether the first run has never reached the storage, and a replacement's run has
        claimed its term.
        """
        runs = [node.memory.spec.run for node in self.nodes if node.memory is not None]
        claimants = {record.run for record in self.storage.records.values()}
        return bool(runs and claimants) and runs[0] not in claimants

    def check_takeover(self, term: int) -> None:
        for node in self.nodes:
            is_renewing = (
                node.renewed_at is not None and self.now - node.renewed_at <= RENEW_SECONDS
            )
            is_alive = node.is_alive and is_renewing and node.memory.spec.term == term
            self._require(not is_alive, "a submission took over a run that is alive")

    def _check_checkpoints(self) -> None:
        storage = self.storage
        readable = storage.readable()
        owners = {(one.term, one.run, one.controller) for one in (*readable, *storage.acknowledged)}
        self._require(
            len(owners) == len({term for term, _, _ in owners}), "two histories own the checkpoints"
        )
        self._require(
            not any(one in readable for one in storage.written_late),
            "two histories own the checkpoints",
        )
        for one in storage.acknowledged:
            is_kept = any(
                kept.lineage == one.lineage and kept.number >= one.number for kept in readable
            )
            self._require(is_kept, "a committed checkpoint was lost")
        if storage.written_late:
            self.seen.add("late commit")

    # Time

    def _run_to_end(self) -> None:
        for _ in range(_MAX_ROUNDS):
            if not any(node.is_alive for node in self.nodes):
                return
            self._round()
        self._require(False, "the job neither trained nor ended")

    def _round(self) -> None:
        self.now += ROUND_SECONDS
        for node in self.nodes:
            if node.is_alive and node.agent is not None and node.is_registered:
                node.log.receive(NodeHeartbeat(node=node.name), self.now)
                node.log.needs_tick = True
        delayed, self._delayed = self._delayed, []
        for site, log, publication in delayed:
            target = log if log.is_up else self.brokers[site]
            target.publish(publication, log.name, self.now)
        for _ in range(4):
            if self._has_faults and self._rng.random() < 0.1:
                self._inject()
            for node in self.nodes:
                if node.is_alive:
                    node.poll()
            self._advance_tasks()
            self._decide()
        self._check_checkpoints()

    def _decide(self) -> None:
        for site, log in self._logs:
            for publication in (
                log.receive(Tick(), self.now) if log.is_up and log.needs_tick else ()
            ):
                if self._has_faults and self._rng.random() < 0.1:
                    self._delayed.append((site, log, publication))
                else:
                    log.publish(publication, log.name, self.now)

    def _advance_tasks(self) -> None:
        self._tasks = [task for task in self._tasks if task.node.is_alive]
        while due := [task for task in self._tasks if self._is_due(task)]:
            task = self._rng.choice(due)
            step = next(task.steps, StopIteration)
            if step is StopIteration:
                self._tasks.remove(task)
            elif step == SLEEP:
                task.sleeps_until = self.now + ROUND_SECONDS
            elif self._has_faults and self._rng.random() < 0.04:
                task.sleeps_until = self.now + self._rng.choice([2, 5, 10])
                if step == MID_COMMIT:
                    self._apply("partition", task.node)

    def _is_due(self, task: _Task) -> bool:
        return (
            task.node.is_alive
            and task.sleeps_until <= self.now
            and task.node.storage_hangs_until <= self.now
        )

    # Faults

    def _start_node(self, site: str) -> Node:
        self.nodes.append(Node(self, f"n{len(self.nodes)}", site))
        return self.nodes[-1]

    def _start_broker(self, site: str) -> None:
        log = self.brokers[site] = Log(self.unique())
        self._logs.append((site, log))
        for node in self.nodes:
            if node.site == site and node.isolated_with is None:
                node.offline_until = self.now + self._rng.choice([0, 0, 0, 3, 3, 8, 36])
        if self._is_embedded:
            self._start_node(site).hosted = log

    def _submit(self) -> list[Node]:
        site = f"site-{self.unique()}"
        self._start_broker(site)
        for _ in range(self.command.max_nodes - self._is_embedded):
            self._start_node(site)
        return self.nodes[-self.command.max_nodes :]

    def _inject(self) -> None:
        alive = [node for node in self.nodes if node.is_alive]
        faults = [
            "lose log",
            "lose log",
            "partition",
            "heal",
            "compete",
            "requeue",
            "crash",
            "rank",
            "hang",
            "outage",
            "restart service",
        ]
        if alive:
            self._apply(self._rng.choice(faults), self._rng.choice(alive))

    def _apply(self, fault: str, node: Node) -> None:  # noqa: C901 - There is one case for each fault.
        self.faults.append((self.now, fault, node.name))
        log = self.brokers[node.site]
        neighbors = [other for other in self.nodes if other.is_alive and other.site == node.site]
        hosts = [other for other in neighbors if other.hosted is log]
        match fault:
            case "lose log":
                log.is_up = False
                for host in hosts:
                    host.kill()
                self._start_broker(node.site)
            case "partition":
                for other in (node, *hosts):
                    other.isolated_with = other.isolated_with or log
                self._start_broker(node.site)
            case "heal" if node.hosted is None:
                node.isolated_with = None
            case "restart service":
                log.restart_service(self.now)
            case "compete":
                self._submit()
            case "requeue":
                for other in neighbors:
                    other.terminate()
                self._submit()
            case "crash":
                if node in hosts:
                    self.seen.add("host not replaced")
                node.kill()
                self._start_node(node.site)
            case "rank" if node.world is not None:
                node.end_rank(-signal.SIGKILL)
            case "hang" | "outage":
                until = self.now + self._rng.choice([5, 40])
                for other in neighbors if fault == "hang" else self.nodes:
                    other.storage_hangs_until = until
