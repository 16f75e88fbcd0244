"""Tests for in-memory snapshots on a node, and for choosing the snapshot to resume from."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch

from reknit._utils.errors import StateError
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.ring_format import run_of_saver_claim, saver_claim_name
from reknit.config.child_process_env import AgentContext, Endpoint, WorkerContext
from reknit.worker.agent.decision.actions import Fork
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.agent.worker_process import worker_spec
from reknit.worker.ring.collective.step_agreement import Committed, StepDecision
from reknit.worker.ring.replica import (
    background_snapshots,
    node_snapshot_files,
    saver,
    saver_claim,
    serialization,
)
from reknit.worker.ring.replica.background_snapshots import BackgroundSnapshots
from reknit.worker.ring.replica.file_pair import FilePair
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.event_sink import EventSink
from reknit.worker.ring.runtime.ledger_queue import LedgerQueue
from reknit.worker.state.save_requests import RingSave
from reknit.worker.state.snapshots.parts import restore_order
from support.ring.exchange import context
from support.ring.rings import wait_until
from support.worker.nodes import TERMS

LEDGER = LedgerQueue("run", TERMS.slots, EventSink()).export()


class Worker:
    """A fake worker with its own model and optimizer that takes in-memory snapshots."""

    def __init__(self, memory: SnapshotStore, seed: int) -> None:
        self.memory = memory
        self.digests: dict[int, int] = {}
        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Linear(50, 70), torch.nn.BatchNorm1d(70))
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.tracked = Tracked(model=self.model, optimizer=self.optimizer)
        worker_context = context("w", memory=memory.ensure_shared_files())
        self.snapshots = BackgroundSnapshots(
            worker_context, self.tracked, lambda: LEDGER, lambda: b"script"
        )

    def train(self, step: int, *, commits: bool = True) -> None:
        """Run one training step, starting a snapshot first if one is due."""
        self.snapshots.start(
            step, Committed(step - 1, 1, (), StepDecision(owners=()), 70 + step, 0)
        )
        self.model(torch.randn(4, 50)).square().sum().backward()
        self.snapshots.wait()
        if commits:
            self.snapshots.seal_async(step)
            self.optimizer.step()

    def die(self) -> None:
        """Release the file lock, as a process exit would."""
        wait_until(lambda: self.snapshots._pending is None, what="the last snapshot to be sealed")
        self.snapshots._files.pair._lock(fcntl.LOCK_UN)

    def train_until_copied(self, step: int = 1) -> int:
        """Train until a snapshot of `step` or later exists, and return the next step."""
        digests = {}

        def copied() -> bool:
            nonlocal step
            digests[step] = serialization.digest(self.tracked)
            self.train(step)
            step += 1
            sealed = self.memory.latest()
            return sealed is not None and sealed.step >= min(digests)

        wait_until(copied, what="a copy")
        self.digests |= digests
        return step


@pytest.fixture
def memory(monkeypatch: pytest.MonkeyPatch) -> SnapshotStore:
    # Take a snapshot at every step, as soon as the previous one is sealed.
    monkeypatch.setattr(background_snapshots, "snapshot_interval", lambda _: 0.0)
    return SnapshotStore(context("w"))


def test_another_worker_on_node_restores_identical_state(memory: SnapshotStore) -> None:
    one = Worker(memory, 1)
    one.train_until_copied()
    other = Worker(memory, 2)
    with pytest.raises(LookupError, match="being replaced"):
        other.snapshots.loader.load(memory.latest())
    one.die()
    sealed, ledger = other.snapshots.loader.load(memory.latest())
    assert serialization.digest(other.tracked) == one.digests[sealed.step]
    assert (sealed.chain, sealed.script_state, ledger) == (70 + sealed.step, b"script", LEDGER)


def test_pending_snapshot_is_not_sealed_after_files_are_freed(memory: SnapshotStore) -> None:
    worker = Worker(memory, 1)
    snapshots = worker.snapshots
    step = worker.train_until_copied()
    wait_until(lambda: snapshots._pending is None, what="the last snapshot to be sealed")
    worker.train(step, commits=False)
    assert snapshots.is_pending(step)

    snapshots._files.disable(OSError("a canceled snapshot has failed"))
    snapshots.seal_async(step)
    wait_until(lambda: not snapshots.is_pending(step), what="the snapshot to be dropped")
    assert memory.latest() is None


def test_snapshot_of_uncommitted_step_is_ignored(memory: SnapshotStore) -> None:
    one = Worker(memory, 1)
    step = one.train_until_copied()
    before = memory.latest()
    wait_until(lambda: one.snapshots._pending is None, what="the last one is sealed")
    before = memory.latest()
    one.train(step, commits=False)
    assert memory.latest() == before
    # A worker discards its snapshots when it loads a different state.
    one.snapshots.invalidate_if_writer()
    assert memory.latest() is None


def test_snapshots_can_be_invalidated_after_state_becomes_unserializable(
    memory: SnapshotStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = Worker(memory, 1)
    step = worker.train_until_copied()
    wait_until(lambda: worker.snapshots._pending is None, what="the last one is sealed")

    def fail(_tracked: Tracked) -> None:
        raise StateError("not serializable")

    monkeypatch.setattr("reknit.worker.ring.replica.snapshotter.capture", fail)
    worker.train(step)
    assert memory.latest() is not None
    worker.snapshots.invalidate_if_writer()
    assert memory.latest() is None


def test_training_continues_if_the_first_snapshot_is_unserializable(memory: SnapshotStore) -> None:
    worker = Worker(memory, 1)
    worker.optimizer.param_groups[0]["rates"] = (rate for rate in (0.1, 0.2))
    worker.train(1)
    assert memory.latest() is None


def test_only_one_worker_per_node_takes_snapshots(memory: SnapshotStore) -> None:
    one, other = Worker(memory, 1), Worker(memory, 2)
    one.train_until_copied()
    for step in range(5):
        other.train(step)
    assert other.snapshots._pending is None
    other.snapshots.invalidate_if_writer()
    assert memory.latest() is not None, "a worker must not discard another worker's snapshots"


def test_worker_remains_sole_writer_after_loading_its_snapshot(memory: SnapshotStore) -> None:
    one, other = Worker(memory, 1), Worker(memory, 2)
    step = one.train_until_copied()
    wait_until(lambda: one.snapshots._pending is None, what="the last one is sealed")
    one.snapshots.loader.load(memory.latest())
    for later in range(step, step + 5):
        other.train(later)
    assert other.snapshots._pending is None
    assert other.snapshots._files.role is node_snapshot_files.Role.READER


def test_snapshots_with_nan_are_skipped(memory: SnapshotStore) -> None:
    one = Worker(memory, 1)
    with torch.no_grad():
        next(one.model.parameters())[0, 0] = torch.nan
    one.train_until_copied()
    one.die()
    with pytest.raises(LookupError, match="NaN"):
        Worker(memory, 2).snapshots.loader.load(memory.latest())


def save_from(memory: SnapshotStore, directory: Path) -> list[int]:
    """Run the saver of node `n`, and return the steps of all checkpoints."""
    agent = AgentContext(
        endpoint=Endpoint(url=""),
        job="job",
        run="run",
        node="n",
        nproc=1,
        script="",
        checkpoint_dir=str(directory),
    )
    saver.save(
        RingSave(agent, memory.ensure_shared_files(), TERMS, 1, None, 0, "", after_failure=False),
        lambda _event: None,
    )
    return [item.manifest.step for item in list_manifests(directory, "job")]


@pytest.mark.parametrize("writer_succeeds", [False, True])
def test_waiting_saver_takes_over_only_from_a_failed_writer(
    memory: SnapshotStore, tmp_path: Path, monkeypatch, writer_succeeds: bool
) -> None:
    worker = Worker(memory, 1)
    worker.train_until_copied()
    worker.die()
    latest = memory.latest()
    claim = tmp_path / "job" / saver_claim_name("run", latest.generation, 1)
    claim.parent.mkdir(parents=True, exist_ok=True)
    claim.write_text("other node")

    def finish_writer(_seconds: float) -> None:
        claim.unlink()
        if writer_succeeds:
            save_from(memory, tmp_path)

    monkeypatch.setattr(saver_claim, "time", SimpleNamespace(sleep=finish_writer))
    assert save_from(memory, tmp_path) == [latest.step]
    assert not claim.exists()


@pytest.mark.parametrize("owners", [["killed"], [""], ["killed", "also killed"]])
def test_saver_takes_over_from_killed_writers(
    memory: SnapshotStore, tmp_path: Path, monkeypatch, owners: list[str]
) -> None:
    monkeypatch.setattr(saver_claim, "_POLL_INTERVAL", 0.0)
    worker = Worker(memory, 1)
    worker.train_until_copied()
    worker.die()
    (tmp_path / "job").mkdir()
    for takeovers, owner in enumerate(owners):
        name = saver_claim_name("run", 1, 1, takeovers)
        (tmp_path / "job" / name).write_text(owner)
        assert run_of_saver_claim(name) == "run", "the cleanup must recognize an expired claim"
    assert save_from(memory, tmp_path) == [memory.latest().step]


def test_claim_does_not_expire_while_its_writer_is_running(tmp_path: Path, monkeypatch) -> None:
    claim = tmp_path / "claim"
    polls = itertools.count()

    def wait_for_renewal(_seconds: float) -> None:
        previous = claim.read_bytes()
        wait_until(lambda: claim.read_bytes() not in (previous, b""), what="a renewal")
        if next(polls) > saver_claim._POLLS_UNTIL_EXPIRY:
            writer.close()

    monkeypatch.setattr(saver_claim, "_RENEWAL_INTERVAL", 0.01)
    monkeypatch.setattr(saver_claim, "time", SimpleNamespace(sleep=wait_for_renewal))
    assert saver_claim.try_acquire(claim, "a")
    with contextlib.ExitStack() as writer:
        writer.enter_context(saver_claim.hold(claim, "a"))
        assert not saver_claim.try_acquire(claim, "b")
        assert saver_claim.wait_for_release(claim)


def test_previous_snapshot_replaces_a_damaged_one(memory: SnapshotStore, tmp_path: Path) -> None:
    one = Worker(memory, 1)
    one.train_until_copied(one.train_until_copied())
    one.die()
    latest, previous = restore_order(one.snapshots.loader.headers(), None)
    FilePair(memory.ensure_shared_files()).find(latest).allocate(1)[0] ^= 1
    assert save_from(memory, tmp_path) == [previous.step]
    other = Worker(memory, 2)
    with pytest.raises(LookupError, match="damaged"):
        other.snapshots.loader.load(latest)
    assert other.snapshots.loader.headers() == [previous]
    other.snapshots.loader.load(previous)
    assert serialization.digest(other.tracked) == one.digests[previous.step]


def test_saver_does_not_wait_for_its_own_claim_and_saves_once(
    memory: SnapshotStore, tmp_path: Path
) -> None:
    one = Worker(memory, 1)
    one.train_until_copied()
    one.die()
    claim = tmp_path / "job" / ".saving-run-g1-g1"
    claim.parent.mkdir()
    claim.write_text("n")
    assert save_from(memory, tmp_path) == save_from(memory, tmp_path) == [memory.latest().step]
    assert not claim.exists()


def test_snapshots_are_disabled_when_state_outgrows_the_budget(
    memory: SnapshotStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only the weights fit.
    monkeypatch.setattr(node_snapshot_files, "memory_budget", lambda *_: 4 * 20_000)
    worker, steps = Worker(memory, 1), itertools.count(1)

    def is_disabled() -> bool:
        worker.train(next(steps))
        return not worker.snapshots._files.pair.files

    wait_until(is_disabled, what="the snapshots are disabled")
    assert memory.latest() is None


def test_budget_reserves_a_copy_for_each_worker_of_this_node() -> None:
    agent = AgentContext(
        endpoint=Endpoint(url=""),
        job="job",
        run="run",
        node="n",
        nproc=8,
        nproc_per_node=1,
        script="",
    )
    spec = worker_spec(agent, Fork("n-0", 0, 0, 0), 1, threads=1)
    assert (
        node_snapshot_files.host_copies(msgspec.json.decode(spec.context, type=WorkerContext))
        == 3 + 8
    )
