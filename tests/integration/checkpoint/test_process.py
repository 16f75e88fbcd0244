"""Tests for the checkpoint service as a process, which recovers from the event log and the disk when killed."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from reknit.bus.bus import Bus, Received
from reknit.checkpoint.manifest import MANIFEST, read_manifest
from reknit.checkpoint.restore import latest_state
from reknit.config.child_process_env import Endpoint
from reknit.events import (
    CheckpointCommitted,
    CheckpointDeleted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointWritten,
    JobSubmitted,
    Range,
    StepsCommitted,
    Terms,
)
from reknit.worker.ring.training.serialization import load
from reknit.worker.ring.training.tracked import Tracked
from support.buses import joined, until
from support.checkpoints import JOB, Model, latest_verified, manifest_of, write_files
from support.services.history import member, registered, world
from support.services.service_process import ServiceProcess, ready

TERMS = Terms(slots=4, micro_batch=5, samples=10000, epochs=2, seed=9)
RUN = "r1"
WORKERS = ("a", "b", "c")


class EventRecorder:
    """Records the job's checkpoint events."""

    def __init__(self) -> None:
        self.received: list[Received] = []

    def of(self, kind: type) -> list:  # type: ignore[type-arg]
        return [r.event for r in self.received if isinstance(r.event, kind)]

    def requested(self) -> list[str]:
        return [r.checkpoint for r in self.of(CheckpointRequested)]

    def committed(self) -> list[str]:
        return [c.checkpoint for c in self.of(CheckpointCommitted)]


async def start_job(bus: Bus, root: Path, workers: Sequence[str] = WORKERS, **spec: object) -> EventRecorder:
    log = EventRecorder()
    await bus.follow(log.received.append, job=JOB, areas=["checkpoint"])
    spec = {"checkpoint_every_steps": 10, "checkpoint_keep": 2, **spec}
    await bus.publish(JOB, JobSubmitted(run=RUN, script="t.py", checkpoint_dir=str(root), **spec))
    for worker in workers:
        await bus.publish(JOB, registered(worker, TERMS, RUN))
    await bus.publish(JOB, world(1, *(member(w) for w in workers), run=RUN))
    return log


async def train(bus: Bus, first: int, last: int) -> None:
    ranges = (Range(worker="a", first=0, end=4),)
    await bus.publish(JOB, StepsCommitted(run=RUN, first=first, last=last, generation=1, ranges=ranges, slots=4))


def files_of(root: Path, step: int, checkpoint: str, workers: Sequence[str] = WORKERS) -> list[CheckpointWritten]:
    return [w for w in write_files(root, step, checkpoint, workers) if isinstance(w, CheckpointWritten)]


async def save(bus: Bus, log: EventRecorder, root: Path, number: int, step: int) -> None:
    checkpoint = f"{RUN}-{number}"
    await until(lambda: checkpoint in log.requested(), f"the request of {checkpoint}")
    for w in files_of(root, step, checkpoint):
        await bus.publish(JOB, w)
    await until(lambda: checkpoint in log.committed(), f"the commit of {checkpoint}")


def state_of(root: Path) -> int:
    restored, _ = latest_state(root, JOB, run=RUN)
    assert restored is not None
    model = Model(-1)
    load(Tracked(model=model), restored.layout, restored.memory)
    return model.encoded_step()


async def test_checkpoints_are_requested_committed_and_deleted(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint):
            for number in range(1, 5):
                await train(bus, 10 * number - 10, 10 * number - 1)
                await save(bus, log, root, number, 10 * number)
            await until(lambda: len(log.of(CheckpointDeleted)) == 2, "the deletions")
        assert [d.checkpoint for d in log.of(CheckpointDeleted)] == ["r1-1", "r1-2"]
        assert sorted(p.name for p in (root / JOB).iterdir()) == ["step-00000030-r1-3", "step-00000040-r1-4"]
        manifest, skipped = latest_verified(root, JOB, run=RUN)
        assert manifest is not None
        assert skipped == ()
        assert (manifest.number, manifest.step, manifest.parent, manifest.seed) == (4, 40, "r1-3", 9)
        assert manifest.terms == TERMS
        assert state_of(root) == 40
        committed = log.of(CheckpointCommitted)[-1]
        assert Path(committed.path) == root / JOB / manifest.directory
        assert committed.bytes == manifest.bytes


@pytest.mark.slow
async def test_commit_completes_when_service_is_killed_during_write(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint) as service:
            await train(bus, 0, 9)
            await until(lambda: log.requested() == ["r1-1"], "the request")
            written = files_of(root, 10, "r1-1")
            for w in written[:3]:
                await bus.publish(JOB, w)
            service.kill()
            for w in written[3:]:
                await bus.publish(JOB, w)
            assert not list(root.rglob(MANIFEST))
            service.start()
            await until(lambda: log.committed() == ["r1-1"], "the commit")
            assert service.terminate() == 0
        assert log.requested() == ["r1-1"]
        assert state_of(root) == 10


async def test_unannounced_manifest_is_announced_after_restart(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        await bus.publish(JOB, CheckpointRequested(checkpoint="r1-1", at_step=10))
        await train(bus, 0, 9)
        written = files_of(root, 10, "r1-1")
        for w in written:
            await bus.publish(JOB, w)
        from reknit.checkpoint.commit import commit

        manifest = commit(root, manifest_of(root, written, run=RUN))
        stray = root / JOB / manifest.directory / ".chunk-00001-b.safetensors.99.tmp"
        stray.write_bytes(b"half")
        with ServiceProcess("checkpoint", endpoint):
            await until(lambda: log.committed() == ["r1-1"], "the announcement")
        assert read_manifest(root / JOB / manifest.directory).created == manifest.created
        assert not stray.exists()


# https://github.com/google/orbax/issues/605: a failed save was treated as an existing checkpoint.
async def test_checkpoint_is_requested_again_when_writer_dies(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint):
            await train(bus, 0, 9)
            await until(lambda: log.requested() == ["r1-1"], "the request")
            written = files_of(root, 10, "r1-1")
            for w in written:
                if w.worker != "b":
                    await bus.publish(JOB, w)
            for path in root.rglob("*-b.safetensors"):
                path.unlink()
            await bus.publish(JOB, world(2, member("a"), member("c"), run=RUN, removed=("b",)))
            await until(lambda: log.requested() == ["r1-1", "r1-2"], "the second request")
            for w in files_of(root, 10, "r1-2", ("a", "c")):
                await bus.publish(JOB, w)
            await until(lambda: log.committed() == ["r1-2"], "the commit")
        assert state_of(root) == 10


async def test_failed_checkpoint_is_removed_and_previous_is_intact(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint):
            await train(bus, 0, 9)
            await save(bus, log, root, 1, 10)
            await train(bus, 10, 19)
            await until(lambda: "r1-2" in log.requested(), "the second request")
            for w in files_of(root, 20, "r1-2")[:4]:
                await bus.publish(JOB, w)
            partial = root / JOB / "step-00000020-r1-2"
            assert partial.is_dir()
            failed = CheckpointFailed(checkpoint="r1-2", reason="c: No space left on device", step=20, worker="c")
            await bus.publish(JOB, failed)
            await until(lambda: not partial.exists(), "the removal")
            assert state_of(root) == 10
            await train(bus, 20, 29)
            await save(bus, log, root, 3, 30)
        assert state_of(root) == 30
        assert latest_verified(root, JOB)[0].parent == "r1-1"  # type: ignore[union-attr]


# https://github.com/intelligent-machine-learning/dlrover/issues/770: each node wrote to its own local directory.
async def test_checkpoint_fails_when_files_are_not_visible_to_service(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint):
            await train(bus, 0, 9)
            await until(lambda: log.requested() == ["r1-1"], "the request")
            for w in files_of(tmp_path / "another-disk", 10, "r1-1"):
                await bus.publish(JOB, w)
            await until(lambda: log.of(CheckpointFailed), "the failure")
        reason = log.of(CheckpointFailed)[0].reason
        assert "written by a, is not visible in" in reason
        assert latest_verified(root, JOB) == (None, ())


# https://github.com/bghira/SimpleTuner/pull/2989: an unrelated directory with a higher number was treated as the latest
# checkpoint.
async def test_foreign_directories_survive_retention(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    foreign = root / JOB / "ckpt-9999"
    foreign.mkdir(parents=True)
    (foreign / "model.pt").write_bytes(b"precious")
    unknown = root / JOB / "step-00009999-elsewhere"
    unknown.mkdir()
    (unknown / "chunk-00000-w.safetensors").write_bytes(b"precious too")
    async with joined(endpoint) as bus:
        log = await start_job(bus, root, checkpoint_keep=1)
        with ServiceProcess("checkpoint", endpoint):
            for number in range(1, 4):
                await train(bus, 10 * number - 10, 10 * number - 1)
                await save(bus, log, root, number, 10 * number)
            note = root / JOB / "step-00000030-r1-3" / "note.txt"
            note.write_text("a user's file")
            await train(bus, 30, 39)
            await save(bus, log, root, 4, 40)
            await until(lambda: len(log.of(CheckpointDeleted)) == 3, "the deletions")
    assert (foreign / "model.pt").exists()
    assert (unknown / "chunk-00000-w.safetensors").exists()
    assert [p.name for p in note.parent.iterdir()] == ["note.txt"]


async def test_two_services_produce_single_checkpoint_sequence(endpoint: Endpoint, tmp_path: Path) -> None:
    root = tmp_path / "checkpoints"
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint) as one, ServiceProcess("checkpoint", endpoint) as two:
            for process in (one, two):
                await ready(bus, "checkpoint", process.pid)
            for number in range(1, 6):
                await train(bus, 10 * number - 10, 10 * number - 1)
                await save(bus, log, root, number, 10 * number)
            await until(lambda: len(log.of(CheckpointDeleted)) >= 3, "the deletions")
        numbers = [f"r1-{n}" for n in range(1, 6)]
        assert log.requested() == numbers
        assert log.committed() == numbers
        assert log.of(CheckpointFailed) == []
        assert state_of(root) == 50


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
@pytest.mark.slow
async def test_service_survives_random_kills(endpoint: Endpoint, tmp_path: Path, seed: int) -> None:
    root = tmp_path / "checkpoints"
    rng = random.Random(seed)
    async with joined(endpoint) as bus:
        log = await start_job(bus, root)
        with ServiceProcess("checkpoint", endpoint) as service:

            def maybe_kill() -> None:
                if rng.random() < 0.12:
                    service.kill()
                    service.start()

            for number in range(1, 5):
                await train(bus, 10 * number - 10, 10 * number - 1)
                maybe_kill()
                checkpoint = f"r1-{number}"
                await until(lambda c=checkpoint: c in log.requested(), "the request")
                for w in files_of(root, 10 * number, checkpoint):
                    await bus.publish(JOB, w)
                    maybe_kill()
                await until(lambda c=checkpoint: c in log.committed(), "the commit")
            service.kill()
            service.start()
            await until(lambda: len(log.of(CheckpointDeleted)) >= 2, "the deletions")
        assert log.requested() == log.committed() == [f"r1-{n}" for n in range(1, 5)]
        assert log.of(CheckpointFailed) == []
        assert sorted(p.name for p in (root / JOB).iterdir()) == ["step-00000030-r1-3", "step-00000040-r1-4"]
        assert not list(root.rglob("*.tmp"))
        assert state_of(root) == 40
