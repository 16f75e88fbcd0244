"""A worker's copies in the node's memory, and which state a run goes on from."""

from __future__ import annotations

import fcntl

import pytest
import torch

from reknit.events import CheckpointRestored
from reknit.worker.collective.step_agreement import Committed, Settled
from reknit.worker.process.memory import NodeMemory, Sealed
from reknit.worker.state import serialization
from reknit.worker.state.tracked import Tracked
from reknit.worker.training import memory_snapshots
from reknit.worker.training.memory_snapshots import MemorySnapshots
from reknit.worker.training.restore import is_in_lineage
from support.ring.exchange import context
from support.ring.rings import wait_until


class Worker:
    """One of a node, with weights of its own until it loads others'."""

    def __init__(self, memory: NodeMemory, seed: int, run: str = "run") -> None:
        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Linear(50, 70), torch.nn.BatchNorm1d(70))
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.tracked = Tracked(model=self.model, optimizer=self.optimizer)
        told = context("w", run=run, memory=memory.paths)
        self.snapshots = MemorySnapshots(told, self.tracked, lambda: b"ledger", lambda: b"script")

    def train(self, step: int, *, commits: bool = True) -> None:
        """Step `step`, which begins with a copy if one is due."""
        self.snapshots.begin(step, Committed(step - 1, 1, (), Settled(owners=()), 70 + step, 0))
        self.model(torch.randn(4, 50)).square().sum().backward()
        self.snapshots.wait()
        if commits:
            self.snapshots.committed(step)
            self.optimizer.step()

    def die(self) -> None:
        """Let go of what a process that ends lets go of."""
        self.snapshots._files[0].lock(fcntl.LOCK_UN)

    def train_until_copied(self, step: int = 1) -> int:
        """Train on until there is a copy of `step` or later; returns the next step."""
        digests = {}

        def copied() -> bool:
            nonlocal step
            digests[step] = serialization.digest(self.tracked)
            self.train(step)
            step += 1
            sealed = self.snapshots.newest()
            return sealed is not None and sealed.step >= min(digests)

        wait_until(copied, what="a copy")
        self.digests = digests
        return step


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> NodeMemory:
    monkeypatch.setattr(
        memory_snapshots, "MAX_OVERHEAD", 1000.0
    )  # each step is copied, as soon as the one before is sealed
    return NodeMemory()


def test_another_worker_of_the_node_has_the_same_bits(memory: NodeMemory) -> None:
    one = Worker(memory, 1)
    one.train_until_copied()
    other = Worker(memory, 2)
    with pytest.raises(LookupError, match="being replaced"):
        other.snapshots.load()
    one.die()
    sealed, script, ledger = other.snapshots.load()
    assert serialization.digest(other.tracked) == one.digests[sealed.step]
    assert (sealed.chain, script, ledger) == (70 + sealed.step, b"script", b"ledger")


def test_a_state_whose_step_was_not_committed_does_not_count(memory: NodeMemory) -> None:
    one = Worker(memory, 1)
    step = one.train_until_copied()
    before = one.snapshots.newest()
    wait_until(lambda: one.snapshots._pending is None, what="the last one is sealed")
    before = one.snapshots.newest()
    one.train(step, commits=False)
    assert one.snapshots.newest() == before
    one.snapshots.discard()  # another state was loaded: this one was not the run's
    assert one.snapshots.newest() is None


def test_only_one_worker_of_a_node_copies(memory: NodeMemory) -> None:
    one, other = Worker(memory, 1), Worker(memory, 2)
    one.train_until_copied()
    for step in range(5):
        other.train(step)
    assert other.snapshots._pending is None
    other.snapshots.discard()
    assert other.snapshots.newest() is not None, "it has written nothing that it could take back"


def test_who_goes_on_from_its_own_copy_is_still_the_only_one_that_copies(memory: NodeMemory) -> None:
    one, other = Worker(memory, 1), Worker(memory, 2)
    step = one.train_until_copied()
    wait_until(lambda: one.snapshots._pending is None, what="the last one is sealed")
    one.snapshots.load()
    for later in range(step, step + 5):
        other.train(later)
    assert other.snapshots._pending is None
    assert other.snapshots._preparing is None


def test_weights_that_are_not_finite_and_other_runs_are_passed_over(memory: NodeMemory) -> None:
    one = Worker(memory, 1)
    with torch.no_grad():
        next(one.model.parameters())[0, 0] = torch.nan
    one.train_until_copied()
    one.die()
    with pytest.raises(LookupError, match="NaN"):
        Worker(memory, 2).snapshots.load()
    assert Worker(memory, 2, run="another").snapshots.newest() is None


@pytest.mark.parametrize(
    ("generation", "step", "expected"),
    [
        (4, 30, True),  # committed since
        (3, 20, True),  # the very state that the run went on from
        (3, 21, False),  # what was lost then, though it has come further
        (2, 10, True),  # before it: another node's, whose workers have died again before they copied anything
    ],
)
def test_the_line_is_cut_where_the_run_went_on_from(generation: int, step: int, *, expected: bool) -> None:
    last = CheckpointRestored(run="r", checkpoint="c", step=20, worker="w", generation=4)
    state = Sealed(run="r", step=step, chain=7, generation=generation, size=0, rest=0, hash=b"")
    assert is_in_lineage(last, state) is expected
    assert is_in_lineage(None, state)
