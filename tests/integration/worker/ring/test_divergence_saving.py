"""Tests that a checkpoint is committed only after the workers have agreed on its state."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from reknit._utils.atomic_file import DurableFile
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import read_manifest
from reknit.events import CheckpointCommitted, CheckpointFailed, Range, WorkerFinished
from reknit.worker.ring.collective.step_agreement import Committed, SaveActivity, StepDecision
from reknit.worker.ring.replica import final_checkpoint
from reknit.worker.ring.replica.checkpointing import Checkpointer
from reknit.worker.ring.replica.digest import OptimizerDigest, WeightsDigest
from reknit.worker.ring.replica.flat_state import write
from reknit.worker.ring.replica.serialization import capture
from reknit.worker.ring.replica.snapshotter import Snapshotter
from reknit.worker.ring.replica.tracked import Tracked
from support.ring.exchange import exchange
from support.ring.rings import Memory, wait_until
from support.services.history import member, world

OWNERS = (Range(worker="w", first=0, end=2), Range(worker="v", first=2, end=4))
LAST = Committed(9, 1, OWNERS, StepDecision(owners=()), 77, 0)


class Harness:
    """A model, its optimizer after one step, and a checkpointer for both."""

    def __init__(
        self, directory: Path, *, verify: bool = True, worker: str = "w", term: int | None = None
    ) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.BatchNorm1d(7))
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.model(torch.randn(4, 5)).square().sum().backward()
        self.optimizer.step()
        self.tracked = tracked = Tracked(model=self.model, optimizer=self.optimizer)
        names = [name for name, _ in tracked.buffers()]
        self.weights = WeightsDigest(
            tracked.parameters(), names, lambda: [t for _, t in tracked.buffers()]
        )
        self.optimizers = OptimizerDigest(tracked)
        self.agreed = (self.weights.compute(), self.optimizers.compute())
        sink = Memory()
        self.published = sink.events
        self.driver = driver = exchange(
            worker,
            sink=sink,
            slots=4,
            total=10,
            checkpoint_dir=str(directory),
            term=term,
        )
        if term is None:  # A launcher marks the directory that the nodes share.
            RunRecords(directory, driver.context.job).mark(driver.context.run, has_term=False)
        driver._protocol.membership.enter_ring(world(1, *map(member, "wvs")))
        self.saving = Checkpointer(
            driver,
            tracked,
            Snapshotter(tracked),
            (self.weights, self.optimizers) if verify else None,
        )

    def use_small_chunks(self) -> None:
        self.saving._committer.writer.min_chunk_bytes = 64

    def take(self, step: int = 1) -> None:
        """Request a checkpoint before `step`, start that step, and wait for the state's copy."""
        decision = StepDecision(owners=OWNERS, checkpoint=True)
        self.saving.schedule(Committed(step - 1, 1, OWNERS, decision, 77, 0))
        self.saving.start_checkpoint(step)
        self.saving.wait()

    def failed(self) -> list[CheckpointFailed]:
        return [e for e in self.published if isinstance(e, CheckpointFailed)]

    def written(self) -> list[CheckpointCommitted]:
        return [e for e in self.published if isinstance(e, CheckpointCommitted)]


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path)
    yield harness
    harness.saving.close()


def flip(tensor: torch.Tensor) -> None:
    tensor.detach().numpy().view("uint32").reshape(-1)[3] ^= 1 << 20


def test_checkpoint_is_not_reported_before_verification(harness: Harness, tmp_path: Path) -> None:
    harness.take()
    assert harness.saving.checkpoint_step == 1
    wait_until(lambda: list(tmp_path.rglob("*.safetensors")), what="the checkpoint files exist")
    assert harness.published == []
    harness.saving.confirm(0, 1, 1)  # A confirmation of another step is ignored.
    harness.saving.confirm(1, *harness.agreed)
    wait_until(harness.written, what="the checkpoint is written")
    assert not harness.failed()


def test_checkpoint_is_written_without_digests_when_verification_is_off(tmp_path: Path) -> None:
    harness = Harness(tmp_path, verify=False)
    harness.take()
    harness.saving.confirm(1, 0, 0)
    wait_until(harness.written, what="the checkpoint is written")
    harness.saving.close()


def test_zero_digests_are_not_compared(harness: Harness) -> None:
    harness.take()
    harness.saving.confirm(1, 0, 0)
    wait_until(harness.written, what="the checkpoint is written")


@pytest.mark.parametrize("what", ["weights", "buffers", "moments"])
def test_checkpoint_fails_when_copy_differs_from_agreed_state(harness: Harness, what: str) -> None:
    held = {
        "weights": harness.model[0].weight,
        "buffers": harness.model[1].running_var,
        "moments": harness.optimizer.state[harness.model[0].weight]["exp_avg_sq"],
    }
    flip(held[what])
    harness.take()
    flip(held[what])  # Repair the live tensor. The check must apply to the copy.
    assert (harness.weights.compute(), harness.optimizers.compute()) == harness.agreed
    harness.saving.confirm(1, *harness.agreed)
    wait_until(harness.failed, what="the checkpoint has failed")
    assert "does not match the digest" in harness.failed()[0].reason
    harness.saving.close()
    assert not harness.written()


def test_failed_background_copy_reports_its_step(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_args: object) -> None:
        raise RuntimeError("the copy failed")

    monkeypatch.setattr("reknit.worker.ring.replica.snapshotter.write", fail)
    harness.take()
    assert [(event.checkpoint, event.step) for event in harness.failed()] == [("run-g1n1", 1)]


def test_outage_keeps_only_the_oldest_and_the_latest_checkpoint(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    outage_ended = threading.Event()
    write_file = DurableFile.write

    def blocking_write(file: DurableFile, data: bytes) -> None:
        outage_ended.wait()
        write_file(file, data)

    monkeypatch.setattr(DurableFile, "write", blocking_write)
    try:
        for step in range(1, 5):
            harness.take(step)
            harness.saving.confirm(step, *harness.agreed)
    finally:
        outage_ended.set()
    wait_until(lambda: len(harness.written()) >= 2, what="two checkpoints are written")
    assert [event.step for event in harness.written()] == [1, 4]


def test_resync_discards_pending_checkpoint(harness: Harness) -> None:
    harness.take()
    harness.saving.discard()
    assert [(e.checkpoint, e.step) for e in harness.failed()] == [("run-g1n1", 1)]
    harness.saving.confirm(1, *harness.agreed)
    harness.saving.close()
    assert not harness.written()


def test_optimizer_digest_covers_every_state_tensor(harness: Harness) -> None:
    digests = {harness.optimizers.compute()}
    for state in harness.optimizer.state.values():
        for tensor in state.values():
            raw = tensor.numpy().reshape(-1).view("uint8")
            raw[-1] ^= 1
            digests.add(harness.optimizers.compute())
            raw[-1] ^= 1
    assert len(digests) == 1 + 3 * len(harness.optimizer.state)


def assert_files_hold_state(directory: Path, harness: Harness) -> None:
    captured = capture(harness.tracked)
    write(captured, expected := bytearray(captured.layout.total))
    assert (
        b"".join(
            load_file(file)["flat"].numpy().tobytes() for file in sorted(directory.glob("chunk-*"))
        )
        == expected
    )


@pytest.mark.parametrize("finite", [True, False])
def test_parts_of_two_writers_form_the_state(tmp_path: Path, finite: bool) -> None:
    first, second = (Harness(tmp_path, worker=worker) for worker in "wv")
    for harness in (first, second):
        harness.use_small_chunks()
        harness.model[1].running_var[0] = 1.0 if finite else float("nan")
        harness.take()
        harness.saving.confirm(1, harness.weights.compute(), harness.optimizers.compute())
    wait_until(first.written, what="the checkpoint is committed")
    assert first.written()[0].finite is finite
    assert_files_hold_state(Path(first.written()[0].path), first)


def finishing(directory: Path, worker: str) -> Harness:
    harness = Harness(directory, worker=worker)
    harness.use_small_chunks()
    harness.driver._protocol.log.step = harness.driver.state.total
    return harness


def test_all_members_confirm_the_final_checkpoint_without_the_broker(tmp_path: Path) -> None:
    members = [finishing(tmp_path, worker) for worker in "wvs"]
    with ThreadPoolExecutor(3) as pool:
        assert (
            list(pool.map(lambda harness: harness.saving.save_final(LAST), members)) == [None] * 3
        )
    assert {chunk.worker for chunk in read_manifest(Path(members[0].written()[0].path)).chunks} == {
        "w",
        "v",
    }


@pytest.mark.parametrize(("survivor", "lost"), [("w", "v"), ("v", "w"), ("s", "wv")])
def test_survivor_writes_the_whole_final_checkpoint(
    tmp_path: Path, survivor: str, lost: str
) -> None:
    harness = finishing(tmp_path, survivor)
    with ThreadPoolExecutor(1) as pool:
        saved = pool.submit(harness.saving.save_final, LAST)
        wait_until(
            lambda: harness.saving.activity() is SaveActivity.COMMITTING,
            what="it waits for its peers",
        )
        for worker in lost:
            harness.saving.on_event(
                WorkerFinished(worker=worker, incarnation=1, generation=1, step=10)
            )
        assert saved.result() is None
    path = Path(harness.written()[0].path)
    assert_files_hold_state(path, harness)


def test_final_checkpoint_is_given_up_on_a_node_with_its_own_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(final_checkpoint, "STALL_TIMEOUT", 0.0)
    harness = Harness(tmp_path, worker="v", term=1)
    harness.use_small_chunks()
    assert harness.saving.save_final(LAST) is None
    assert harness.failed()[0].unshared
