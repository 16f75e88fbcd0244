"""Generates valid random event histories with failures, joins, lost results, restores, and
duplicate or late records.

The sample ledger must accept every generated history. Tests inject a fault by modifying one event.
"""

from __future__ import annotations

import dataclasses
import random

import msgspec
import xxhash

from reknit.events import (
    CheckpointCommitted,
    CheckpointRestored,
    Event,
    JobFinished,
    JobSubmitted,
    Member,
    Range,
    RunConfiguration,
    StepsCommitted,
    WorkerCaughtUp,
    WorkerRegistered,
    WorldChanged,
)
from reknit.job.sampling.micro_batch_assignment import shares, split
from reknit.job.sampling.sample_order import schedule_of


def member(worker: str, incarnation: int = 1, role: str = "active", node: str = "") -> Member:
    return Member(
        worker=worker,
        incarnation=incarnation,
        node=node or worker.rpartition("-")[0] or "n",
        pid=1000 + incarnation,
        address="127.0.0.1:1",
        role=role,
    )


def registered(
    worker: str, terms: RunConfiguration, run: str = "r1", incarnation: int = 1, node: str = ""
) -> WorkerRegistered:
    m = member(worker, incarnation, node=node)
    return WorkerRegistered(
        worker=worker,
        incarnation=incarnation,
        node=m.node,
        run=run,
        pid=m.pid,
        address=m.address,
        terms=terms,
    )


def world(
    generation: int, *members: Member, run: str = "r1", status: str = "running", **more: object
) -> WorldChanged:
    return WorldChanged(generation=generation, run=run, status=status, members=members, **more)


def chain_of(step: int, seed: int = 0) -> int:
    """Return the rolling hash after a step. It depends only on the step and the seed."""
    return xxhash.xxh3_64_intdigest(f"{seed}/{step}".encode()) or 1


@dataclasses.dataclass
class History:
    """The event history of a simulated run.

    Each method appends the events that the workers would publish.
    """

    terms: RunConfiguration
    workers: list[str]
    run: str = "r1"
    generation: int = 0
    events: list[Event] = dataclasses.field(default_factory=list)
    late: list[StepsCommitted] = dataclasses.field(default_factory=list)
    step: int = 0
    saved: int = 0
    next_worker: int = 0

    def __post_init__(self) -> None:
        self.schedule = schedule_of(self.terms)
        self.next_worker = len(self.workers)
        self.events.append(JobSubmitted(run=self.run, script="train.py"))
        self.events += [registered(w, self.terms, self.run) for w in self.workers]
        self.change(added=tuple(self.workers))

    def change(self, added: tuple[str, ...] = (), removed: tuple[str, ...] = ()) -> None:
        self.generation += 1
        members = [member(w) for w in self.workers]
        self.events.append(
            world(self.generation, *members, run=self.run, added=added, removed=removed)
        )

    def ranges(self, rng: random.Random) -> tuple[Range, ...]:
        seconds = [1 / rng.choice((1.0, 1.0, 3.0)) for _ in self.workers]
        return split(self.terms.slots, self.workers, shares(self.terms.slots, seconds))

    def record(
        self, first: int, last: int, ranges: tuple[Range, ...], again: int = 0
    ) -> StepsCommitted:
        chains = tuple(chain_of(s, self.terms.seed) for s in range(first, last + 1))
        return StepsCommitted(
            run=self.run,
            first=first,
            last=last,
            generation=self.generation,
            ranges=ranges,
            slots=self.terms.slots,
            chains=chains,
            loss=1.0 / (1 + last),
            computed_again=again,
        )

    def commit(
        self, rng: random.Random, *, ranges: tuple[Range, ...] | None = None, again: int = 0
    ) -> None:
        last = min(self.step + rng.choice((1, 1, 2, 5)), self.schedule.steps) - 1
        if again:
            last = self.step
        if last >= self.step:
            self.events.append(self.record(self.step, last, ranges or self.ranges(rng), again))
            self.step = last + 1
        if self.late and rng.random() < 0.5:
            self.events.append(self.late.pop(0))

    def lose_one(self, rng: random.Random) -> None:
        """Kill a worker, and reassign its slots of the current step to its neighbors."""
        gone = rng.choice(self.workers)
        before = self.ranges(rng)
        first_died = gone == self.workers[0]
        if first_died and self.step < self.schedule.steps:
            # The step is committed but its record is delayed. The next first worker publishes a
            # duplicate, which arrives earlier.
            record = self.record(self.step, self.step, before)
            self.step += 1
            self.late.append(record)
            self.workers.remove(gone)
            self.change(removed=(gone,))
            self.events.append(msgspec.structs.replace(record, generation=self.generation))
        else:
            self.workers.remove(gone)
            self.change(removed=(gone,))
        if self.step < self.schedule.steps:
            taken, again = taken_over(before, gone, self.workers)
            self.commit(rng, ranges=taken, again=again)

    def lose_result(self, rng: random.Random) -> None:
        """Kill the only worker that has the latest published result, so that the other workers
        recompute the step.
        """
        if self.step >= self.schedule.steps or len(self.workers) < 2:
            return
        self.events.append(self.record(self.step, self.step, self.ranges(rng)))
        gone = self.workers.pop(0)
        self.change(removed=(gone,))
        self.events.append(
            self.record(self.step, self.step, self.ranges(rng), again=self.terms.slots)
        )
        self.step += 1

    def join(self, _rng: random.Random) -> None:
        new = f"w-{self.next_worker}"
        self.next_worker += 1
        self.events.append(registered(new, self.terms, self.run))
        self.workers.append(new)
        self.change(added=(new,))
        self.events.append(
            WorkerCaughtUp(worker=new, incarnation=1, generation=self.generation, step=self.step)
        )

    def save(self, _rng: random.Random) -> None:
        self.saved = self.step
        self.events.append(
            CheckpointCommitted(
                checkpoint=f"c{self.step}", step=self.step, path="p", bytes=1, seconds=0.1
            )
        )

    def lose_all(self, rng: random.Random) -> None:
        """Replace all workers and restore the latest checkpoint.

        A record of the lost steps may still arrive later.
        """
        if rng.random() < 0.5 and self.step < self.schedule.steps:
            self.late.append(self.record(self.step, self.step, self.ranges(rng)))
        gone = tuple(self.workers)
        self.workers = [f"w-{self.next_worker + i}" for i in range(rng.randint(1, 3))]
        self.next_worker += len(self.workers)
        self.events += [registered(w, self.terms, self.run) for w in self.workers]
        self.change(added=tuple(self.workers), removed=gone)
        self.step = self.saved
        self.events.append(
            CheckpointRestored(
                run=self.run,
                checkpoint=f"c{self.saved}" if self.saved else "",
                step=self.saved,
                worker=self.workers[0],
                generation=self.generation,
                chain=chain_of(self.saved - 1, self.terms.seed) if self.saved else 0,
            )
        )

    def finish(self, rng: random.Random) -> None:
        while self.step < self.schedule.steps:
            self.commit(rng)
        self.events += self.late
        self.late = []
        self.events.append(JobFinished(run=self.run, outcome="completed", step=self.step))


def taken_over(
    before: tuple[Range, ...], gone: str, left: list[str]
) -> tuple[tuple[Range, ...], int]:
    """Split the slots of the worker `gone` between its neighbors.

    Return the new ranges and the number of moved slots.
    """
    ranges = [r for r in before if r.end > r.first]
    at = next((i for i, r in enumerate(ranges) if r.worker == gone), None)
    if at is None:
        return before, 0
    orphan = ranges.pop(at)
    left_worker = ranges[at - 1].worker if at > 0 else ""
    right_worker = ranges[at].worker if at < len(ranges) else ""
    if not left_worker and not right_worker:
        return (
            Range(worker=left[0], first=orphan.first, end=orphan.end),
        ), orphan.end - orphan.first
    middle = (orphan.first + orphan.end) // 2
    if not left_worker:
        middle = orphan.first
    if not right_worker:
        middle = orphan.end
    ranges[at:at] = [
        Range(worker=w, first=a, end=b)
        for w, a, b in ((left_worker, orphan.first, middle), (right_worker, middle, orphan.end))
        if b > a
    ]
    return tuple(ranges), orphan.end - orphan.first


def random_history(seed: int) -> History:
    """Return the history of a random run."""
    rng = random.Random(seed)
    terms = RunConfiguration(
        slots=rng.choice((1, 2, 4, 8)),
        micro_batch=rng.randint(1, 5),
        samples=rng.randint(1, 200),
        epochs=rng.randint(1, 3),
        seed=rng.randint(0, 99),
    )
    history = History(terms, [f"w-{i}" for i in range(rng.randint(1, 4))])
    for _ in range(rng.randint(0, 25)):
        if len(history.workers) > 1:
            what = rng.choice(
                ("commit", "commit", "lose_one", "lose_result", "join", "save", "lose_all")
            )
        else:
            what = rng.choice(("commit", "commit", "join", "save", "lose_all"))
        getattr(history, what)(rng)
    history.finish(rng)
    return history
