"""One simulated run, and the invariants that hold in all of them."""

from __future__ import annotations

import dataclasses
import random
import string
from collections import defaultdict
from collections.abc import Callable, Collection
from types import SimpleNamespace
from typing import Self, TypeVar
from unittest import mock

import numpy as np

from reknit.events import (
    Event,
    JobStopRequested,
    ShardsPlanned,
    StepsCommitted,
    WorkerDiverged,
    WorkerFinished,
    WorkerRefused,
    WorkerRolledBack,
    WorldChanged,
)
from reknit.worker.ring.agreement import Commit
from reknit.worker.ring.job import ledger

from . import model
from .links import Pipe
from .scheduler import Scheduler
from .service import Service
from .worker import Worker

E = TypeVar("E", bound=Event)
Action = Callable[[Worker], object]

_FOR_WORKERS = (
    WorldChanged
    | ShardsPlanned
    | JobStopRequested
    | WorkerFinished
    | WorkerRefused
    | WorkerDiverged
    | WorkerRolledBack
)
_MAX_WORKERS = 50


@dataclasses.dataclass
class Run:
    """A job whose workers are named a, b, c and so on.

    Attributes:
        evaluations: The stage ("before", "after" or "end") and the committed steps of each.
        counts_steps: Whether the script changes its state before each micro-batch loop.
        has_base: Whether the model has a frozen base. Snapshots, which compare it, are then off.
        is_stream: Whether the run ends after `steps` only because its data is exhausted.
        is_exact: Whether the workers expect bitwise identical gradients from their kernels.
        has_trainer: Whether the main process decides after each step, and ends the run.
        fatal_decision: The key of a decision in which the worker a dies.
        is_erratic: Whether events can be many steps late, and the order of the ring is random.
        final_save_error: What the first writer reports instead of committing the final state.
        faults: What happens to the worker that reaches each of the numbered `moments`.
        computed: Who has computed each slot of a step, or each micro-batch of an evaluation.
        restored: The step of each start from the initial weights or a checkpoint.
    """

    seed: int
    size: int = 3
    steps: int = 8
    min_nodes: int = 1
    max_active: int = 99
    breaks_at: int | None = None
    evaluations: Collection[tuple[str, int]] = ()
    verify_weights: bool = True
    counts_steps: bool = False
    has_base: bool = False
    is_stream: bool = False
    is_exact: bool = True
    has_trainer: bool = False
    fatal_decision: str = ""
    is_erratic: bool = False
    final_save_error: str | None = None

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.scheduler = Scheduler(self.rng)
        self.service = Service(self)
        self.pipes = defaultdict[tuple[int, int], Pipe](Pipe)
        self.checkpoints: dict[int, tuple[model.Array, int]] = {}
        self.lost_rollbacks: list[WorkerRolledBack] = []  # Only the storage still has them.
        self.shares = defaultdict[int, set[str]](set)
        self.faults: dict[int, Action] = {}
        self.actions = defaultdict[tuple[str, int], list[Action]](list)

        self.moments = 0
        self.trace: list[object] = []
        self.commits: dict[int, Commit] = {}
        self.computed = defaultdict[tuple[int | str, int], list[str]](list)
        self.auditors = defaultdict[tuple[int, int], set[Worker]](set)
        self.restored: list[int] = []
        self.decided: list[tuple[str, str]] = []  # The key of each decision, and who has made it.
        self._followed: dict[tuple[int, int], list[object]] = {}  # By generation and next step.
        self.folded_bytes = defaultdict[type, list[int]](list)
        self.workers: list[Worker] = []
        for _ in range(self.size):
            self.start()

    def control_speed(self) -> float:
        """Choose how often a part of the control plane runs, relative to the fastest worker."""
        return self.rng.choice([0.01, 0.1, 1, 10]) if self.is_erratic else 1

    def start(self, name: str = "") -> Worker:
        assert len(self.workers) < _MAX_WORKERS, "livelock: the workers keep restarting"
        worker = Worker(self, name or string.ascii_letters[len(self.workers)])
        self.workers.append(worker)
        if self.service.is_stopping:
            worker.drain()
        return worker

    def after(self, steps: int, names: str, action: Action) -> Self:
        """Apply an action to each named worker when it has completed this many steps."""
        for name in names:
            self.actions[name, steps].append(action)
        return self

    def publish(self, event: Event) -> None:
        self.trace.append(event)
        self.service.on_event(event)
        if isinstance(event, _FOR_WORKERS):
            for worker in self.workers:
                worker.inbox.append(event)

    def events(self, kind: type[E]) -> list[E]:
        return [event for event in self.trace if isinstance(event, kind)]

    @property
    def outcomes(self) -> list[str]:
        return [worker.outcome for worker in self.workers]

    @property
    def recomputed(self) -> list[list[str]]:
        return [names for names in self.computed.values() if len(names) > 1]

    def play(self) -> Self:
        """Run until all workers have exited, and check the invariants."""
        try:
            with mock.patch.object(ledger, "time", SimpleNamespace(monotonic=lambda: 0.0)):
                self.scheduler.run()
            assert all(self.outcomes), "deadlock"
            self._check_end()
        except Exception as error:
            lines = [self, *self.trace[-80:], *self.workers]
            error.add_note("\n".join(map(_describe, lines)))
            raise
        return self

    def on_commit(self, worker: Worker, commit: Commit, total: model.Array) -> None:
        step = commit.step
        self.trace.append(f"{worker.name} commits step {step}")
        before = model.reference(step)
        assert np.array_equal(model.update(before, total), model.reference(step + 1)), "wrong sum"
        score, count = commit.proposal.metrics["score"]
        assert score / count == model.mean_score(before, model.SLOTS), "wrong metrics"
        self.commits[step] = commit
        if followed := worker.followed.get(step):
            expected = self._followed.setdefault((commit.generation, step), followed)
            assert followed == expected, "the members have followed different decisions"

        is_owner = any(owner.worker == worker.name for owner in commit.owners)
        if is_owner and not worker.has_contributed:
            worker.has_contributed = True
            if len(commit.owners) > 1 and self.verify_weights:
                is_audited = any(auditors > {worker} for auditors in self.auditors.values())
                assert is_audited, f"the first gradient was not audited: {worker}"

    def _check_end(self) -> None:
        ends = {event.step for event in self.events(WorkerFinished) if not event.interrupted}
        assert ends or self.service.is_stopping, "the run has not finished"
        assert ends <= {self.steps, *(worker.breaks_at for worker in self.workers)}, "early end"
        if ends and self.has_trainer:
            assert "finished" in self.outcomes, "no worker has run the rest of the script"
        recorded = {
            step: chain
            for event in self.events(StepsCommitted)
            for step, chain in enumerate(event.chains, event.first)
        }
        # The records that no worker has published are lost together with the last worker.
        for step in range(max(self.restored, default=0), max(ends, default=0)):
            assert recorded.get(step) == self.commits[step].chain, f"step {step} has no record"


def join(worker: Worker) -> None:
    worker.run.start()


def restart(worker: Worker) -> None:
    worker.kill()
    worker.run.start(worker.name)


def stop(worker: Worker) -> None:
    worker.run.publish(JobStopRequested())
    for each in worker.run.workers:
        each.drain()


def _describe(entry: object) -> str:
    if isinstance(entry, WorldChanged):
        names = " ".join(f"{member.worker}#{member.incarnation}" for member in entry.members)
        return f"generation {entry.generation}, {entry.status}, planned={entry.planned}: {names}"
    return str(entry)
