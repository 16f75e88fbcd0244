"""Tests for in-memory snapshots on a node, and for choosing the snapshot to resume from."""

from __future__ import annotations

import fcntl
import itertools

import pytest
import torch

from reknit.events import CheckpointRestored
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.ring.collective.step_agreement import Committed, Settled
from reknit.worker.ring.training import memory_snapshots, serialization
from reknit.worker.ring.training.memory_snapshots import MemorySnapshots
from reknit.worker.ring.training.restore import is_in_lineage
from reknit.worker.ring.training.tracked import Tracked
from reknit.worker.state.snapshots.header import RingHeader
from support.ring.exchange import context
from support.ring.rings import wait_until


class Worker:
    """A fake worker with its own model and optimizer that takes in-memory snapshots."""

    def __init__(self, memory: SnapshotStore, seed: int, run: str = "run") -> None:
        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Linear(50, 70), torch.nn.BatchNorm1d(70))
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.tracked = Tracked(model=self.model, optimizer=self.optimizer)
        worker_context = context("w", run=run, memory=memory.ring_paths())
        self.snapshots = MemorySnapshots(worker_context, self.tracked, lambda: b"ledger", lambda: b"script")

    def train(self, step: int, *, commits: bool = True) -> None:
        """Run one training step, starting a snapshot first if one is due."""
        self.snapshots.begin(step, Committed(step - 1, 1, (), Settled(owners=()), 70 + step, 0))
        self.model(torch.randn(4, 50)).square().sum().backward()
        self.snapshots.wait()
        if commits:
            self.snapshots.committed(step)
            self.optimizer.step()

    def die(self) -> None:
        """Release the file lock, as a process exit would."""
        self.snapshots._files[0].lock(fcntl.LOCK_UN)

    def train_until_copied(self, step: int = 1) -> int:
        """Train until a snapshot of `step` or later exists, and return the next step."""
        digests = {}

        def copied() -> bool:
            nonlocal step
            digests[step] = serialization.digest(self.tracked)
            self.train(step)
            step += 1
            sealed = self.snapshots.latest()
            return sealed is not None and sealed.step >= min(digests)

        wait_until(copied, what="a copy")
        self.digests = digests
        return step


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> SnapshotStore:
    # Take a snapshot at every step, as soon as the previous one is sealed.
    monkeypatch.setattr(memory_snapshots, "snapshot_interval", lambda _: 0.0)
    return SnapshotStore(context("w"))


def test_another_worker_on_node_restores_identical_state(memory: SnapshotStore) -> None:
    one = Worker(memory, 1)
    one.train_until_copied()
    other = Worker(memory, 2)
    with pytest.raises(LookupError, match="being replaced"):
        other.snapshots.load()
    one.die()
    sealed, script, ledger = other.snapshots.load()
    assert serialization.digest(other.tracked) == one.digests[sealed.step]
    assert (sealed.chain, script, ledger) == (70 + sealed.step, b"script", b"ledger")


def test_snapshot_of_uncommitted_step_is_ignored(memory: SnapshotStore) -> None:
    one = Worker(memory, 1)
    step = one.train_until_copied()
    before = one.snapshots.latest()
    wait_until(lambda: one.snapshots._pending is None, what="the last one is sealed")
    before = one.snapshots.latest()
    one.train(step, commits=False)
    assert one.snapshots.latest() == before
    one.snapshots.discard()  # A worker discards its snapshots when it loads a different state.
    assert one.snapshots.latest() is None


def test_only_one_worker_per_node_takes_snapshots(memory: SnapshotStore) -> None:
    one, other = Worker(memory, 1), Worker(memory, 2)
    one.train_until_copied()
    for step in range(5):
        other.train(step)
    assert other.snapshots._pending is None
    other.snapshots.discard()
    assert other.snapshots.latest() is not None, "a worker must not discard another worker's snapshots"


def test_worker_remains_sole_writer_after_loading_its_snapshot(memory: SnapshotStore) -> None:
    one, other = Worker(memory, 1), Worker(memory, 2)
    step = one.train_until_copied()
    wait_until(lambda: one.snapshots._pending is None, what="the last one is sealed")
    one.snapshots.load()
    for later in range(step, step + 5):
        other.train(later)
    assert other.snapshots._pending is None
    assert other.snapshots._preparing is None


def test_snapshots_with_nan_or_from_other_runs_are_skipped(memory: SnapshotStore) -> None:
    one = Worker(memory, 1)
    with torch.no_grad():
        next(one.model.parameters())[0, 0] = torch.nan
    one.train_until_copied()
    one.die()
    with pytest.raises(LookupError, match="NaN"):
        Worker(memory, 2).snapshots.load()
    assert Worker(memory, 2, run="another").snapshots.latest() is None


@pytest.mark.parametrize(
    ("generation", "step", "expected"),
    [
        (4, 30, True),  # Committed after the restore.
        (3, 20, True),  # The state that the run resumed from.
        (3, 21, False),  # A later step that was abandoned by the restore.
        (2, 10, True),  # An ancestor of the restored state, left on another node.
    ],
)
def test_lineage_excludes_steps_abandoned_by_restore(generation: int, step: int, *, expected: bool) -> None:
    last = CheckpointRestored(run="r", checkpoint="c", step=20, worker="w", generation=4)
    state = RingHeader(run="r", step=step, chain=7, generation=generation, size=0, rest=0, hash=b"")
    assert is_in_lineage(last, state) is expected
    assert is_in_lineage(None, state)


def test_snapshots_are_disabled_when_state_outgrows_the_budget(
    memory: SnapshotStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_snapshots, "total_memory", lambda: 30 * 20_000)  # Only the weights fit.
    worker, steps = Worker(memory, 1), itertools.count(1)

    def is_disabled() -> bool:
        worker.train(next(steps))
        return not worker.snapshots._files

    wait_until(is_disabled, what="the snapshots are disabled")
    assert worker.snapshots.latest() is None
