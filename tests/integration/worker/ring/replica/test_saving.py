"""Tests for a ring's checkpoints and snapshots, and for resuming from them."""

from __future__ import annotations

import errno
import functools
import itertools
import math
import os
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from msgspec.structs import replace

import reknit
from harness.checkpoints import flip_data_bit
from harness.waiting import until
from reknit._utils.errors import CheckpointError, StateError, StoreUnreachable
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import list_manifests
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.policy import CheckpointSchedule
from reknit.config.child_process_env import AgentContext, Endpoint, WorkerContext
from reknit.events import (
    CheckpointFailed,
    CheckpointRequested,
    ControlPlaneHosted,
    WorkerRolledBack,
)
from reknit.events.job import GENERATIONS_PER_LOG
from reknit.job.sampling.micro_batch_assignment import split
from reknit.job.sampling.sample_order import schedule_of
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.process import agent_channel
from reknit.worker.ring.agreement import (
    Commit,
    Position,
    Proposal,
    SaveActivity,
    SaveStatus,
    decide,
)
from reknit.worker.ring.job.ledger import Ledger
from reknit.worker.ring.replica import restore, saving, shares
from reknit.worker.ring.replica.replica import Replica
from reknit.worker.ring.replica.resume_check import StepRecord
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.checkpoints import claim, committer
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.state.save_requests import GroupSave, SaverGroup
from reknit.worker.state.saver import save_with_group
from reknit.worker.state.snapshots import background, contents, memory, private_memory
from reknit.worker.state.snapshots.journal import parse_journal
from reknit.worker.state.snapshots.protocol import DATA_OFFSET
from support.checkpoints import JOB, RUN, TERMS

CHAIN = 77


class Worker:
    """A worker without a broker, whose model depends only on the number of its steps."""

    def __init__(self, context: WorkerContext, slots: int, *, has_base: bool) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(50, 70), torch.nn.BatchNorm1d(70))
        if has_base:  # Its size is not a multiple of the alignment.
            self.model.base = torch.nn.Parameter(torch.randn(50_001), requires_grad=False)
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.notes: list[torch.Tensor] = []
        tracked = Tracked(model=self.model, optimizer=self.optimizer, notes=self.notes)
        self.replica = Replica(tracked, None, None, print)
        self.events: list[Any] = []
        self.job = SimpleNamespace(
            context=context,
            worker=context.worker,
            bus=None,
            generation=1,
            post=self.events.append,
            is_offline=False,
            event_log="",
            terms=replace(TERMS, slots=slots),
            input_versions={},
        )
        self.batches = mock.Mock(schedule=schedule_of(self.job.terms), export=lambda: "position")
        self.ledger = Ledger(self.job, slots)
        self.saving = saving.Saving(self.job, self.replica, self.batches, self.ledger, 0)

    def train(self, step: int) -> None:
        torch.manual_seed(step)
        self.model(torch.randn(4, 50)).square().sum().backward()
        self.optimizer.step()

    def restore(self) -> int:
        world = SimpleNamespace(generation=2, first_generation=1)
        step, chain = self.saving.restore(world, has_initial_weights=True, inside_step=None)
        assert chain == (CHAIN if step else 0)
        return step

    def failures(self) -> list[str]:
        return [event.reason for event in self.events if isinstance(event, CheckpointFailed)]


class Ring:
    """Workers that share a node's memory, and of which the job needs two. A step takes 1 s."""

    def __init__(self, root: Path, cleanup: ExitStack) -> None:
        self.root = root
        self.cleanup = cleanup
        self.settings = {
            "endpoint": Endpoint(url=""),
            "job": JOB,
            "run": RUN,
            "node": "n",
            "mode": "ring",
            "grace": 30.0,
            "checkpoint_dir": str(root),
        }
        self.agent = AgentContext(nproc=1, script="", **self.settings)
        self.store = SnapshotStore(self.agent)
        RunRecords(root, JOB).mark(RUN, has_term=False)
        self.workers: dict[str, Worker] = {}
        self.has_base = False
        self.step = 0
        self.now = time.monotonic()
        self.awaits_memory = False
        self.generation = 1
        self.leaving: tuple[str, ...] = ()
        self.digests: dict[int, int] = {}

    def new_worker(self, name: str = "new", slots: int = 4, **settings: Any) -> Worker:
        settings = self.settings | {"memory": tuple(self.store.paths().values())} | settings
        worker = Worker(
            WorkerContext(worker=name, incarnation=1, **settings), slots, has_base=self.has_base
        )
        self.cleanup.callback(worker.ledger.close)
        self.cleanup.callback(worker.saving.close)
        return worker

    def start(self, names: str, every: int = 0, **settings: Any) -> list[Worker]:
        for name in names:
            self.workers[name] = self.new_worker(name, checkpoint_every_steps=every, **settings)
        return list(self.workers.values())

    def begin_step(self) -> None:
        for worker in self.workers.values():
            worker.saving.begin_step(self.step)

    def run(self, steps: int, activity: SaveActivity | None = None) -> list[int]:
        """Return the checkpoints that were taken. An `activity` replaces the real writes."""
        taken = []
        for _ in range(steps):
            if activity is None or self.awaits_memory:
                self.begin_step()
            self.now += 1
            self.last = self.decide(activity or SaveActivity.IDLE)
            self.awaits_memory = self.last.proposal.saving.is_wanted and not self.last.checkpoint
            self.step += 1
            for worker in self.workers.values():
                worker.saving.commit(self.last)
                if activity is None:
                    worker.ledger.add(self.last, 0.0)
                    worker.train(self.step)
                    self.digests.setdefault(self.step, worker.replica.state_digest())
            if self.last.checkpoint:
                taken.append(self.step)
        return taken

    def decide(self, activity: SaveActivity) -> Commit:
        statuses = [worker.saving.status(self.step) for worker in self.workers.values()]
        status = functools.reduce(SaveStatus.merge, statuses, SaveStatus(activity=activity))
        commit = decide(
            Proposal(leaving=self.leaving, saving=status),
            Position(1000, self.step, owners=split(4, list(self.workers))),
            (),
            [SimpleNamespace(worker=name, node=name) for name in self.workers],
            generation=self.generation,
            min_nodes=2,
        )
        return replace(commit, chain=CHAIN)

    def finish(self) -> list[str | None]:
        def save(worker: Worker) -> str | None:
            names = list(self.workers)
            return worker.saving.save_final(self.step, CHAIN, self.generation, names, lambda: None)

        with ThreadPoolExecutor() as pool:
            return list(pool.map(save, self.workers.values()))

    def run_saver(self) -> list[int]:
        attached = agent_channel.Attached(1, self.store.paths(), "", 0, 0.0)
        request = GroupSave(self.agent, SaverGroup(("n",), "", False), attached, None, claim="c")
        ours, theirs = agent_channel.pair()
        with ours, theirs, mock.patch.dict(os.environ):
            save_with_group(request, ours)
        return [manifest.step for manifest in self.manifests()]

    def manifests(self) -> list[Manifest]:
        return [item.manifest for item in list_manifests(self.root, JOB)]

    def assert_resumes(self, step: int, **settings: Any) -> Any:
        worker = self.new_worker(**settings)
        assert worker.restore() == step
        assert worker.replica.state_digest() == self.digests[step]
        worker.batches.restore.assert_called_once_with("position", step)
        return worker.events[-1]


@pytest.fixture
def ring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ring]:
    with ExitStack() as cleanup:
        ring = Ring(tmp_path, cleanup)
        ring.now = float(int(ring.now))
        clock = SimpleNamespace(monotonic=lambda: ring.now, sleep=time.sleep)
        monkeypatch.setattr(saving, "time", clock)
        monkeypatch.setattr(shares, "MIN_CHUNK_BYTES", 8192)
        monkeypatch.setattr("reknit.worker.state.checkpoints.writer.MIN_CHUNK_BYTES", 8192)
        yield ring


# Checkpoints


@pytest.mark.parametrize("names", ["a", "ab", "abc"])
def test_writers_share_a_checkpoint_that_the_next_step_confirms(ring: Ring, names: str) -> None:
    for number, worker in enumerate(ring.start(names, every=2)):
        worker.notes.append(torch.ones(number + 1))  # The first writer's value is saved.
    ring.run(2)
    ring.begin_step()
    until(lambda: list(ring.root.rglob("*.safetensors")), "the files")
    assert not list(ring.root.rglob("*.json"))
    ring.run(1)
    (manifest,) = until(ring.manifests, "the commit")
    assert {chunk.worker for chunk in manifest.chunks} == set(names)
    restored = ring.assert_resumes(2, memory=())
    assert (restored.checkpoint, restored.verified_steps) == (manifest.checkpoint, 2)


def test_worker_with_snapshots_needs_no_further_copy(ring: Ring) -> None:
    ring.start("a", every=2)
    with mock.patch.object(private_memory.SnapshotMemory, "reserve", side_effect=AssertionError):
        ring.run(3)
        until(ring.manifests, "the commit")
        assert ring.assert_resumes(2).memory
        assert ring.finish() == [None]
    ring.assert_resumes(3, memory=())


@pytest.mark.parametrize("then", ["nothing", "growth", "stop"])
def test_snapshots_continue_while_a_stalled_checkpoint_reads_one(
    ring: Ring, monkeypatch, then: str
) -> None:
    responds = threading.Event()
    ring.cleanup.callback(responds.set)

    def stall(*args: Any, write=Writer.write) -> Any:
        responds.wait()
        return write(*args)

    monkeypatch.setattr(Writer, "write", stall)
    (a,) = ring.start("a", snapshot_memory=1)
    a.saving.on_event(CheckpointRequested(at_step=2))
    ring.run(8)
    if then == "stop":
        with pytest.raises(ConnectionError):
            a.saving.save_final(8, CHAIN, 1, "a", mock.Mock(side_effect=ConnectionError))
    assert {part.step for part in ring.store.parts().values()} == {2, 7}
    if then == "growth":  # The snapshots exceed their budget, and must be freed.
        a.notes.append(torch.zeros(100_000))
        ring.run(1)

    responds.set()
    until(lambda: a.events, "the end of the checkpoint")
    ring.assert_resumes(2, memory=())
    ring.run(3)
    steps = {part.step for part in ring.store.parts().values()}
    assert steps == (set() if then == "growth" else {9, 10})


def test_checkpoint_fails_when_a_writer_has_another_state(ring: Ring) -> None:
    a, b = ring.start("ab", every=2)
    ring.run(2)
    b.optimizer.state[b.model[0].weight]["exp_avg"][3, 3] += 1
    ring.run(1)
    assert "on b differ" in until(a.failures, "the failure")[0]
    assert not ring.manifests()


@pytest.mark.parametrize("piece", [0, 1, -1])
@pytest.mark.parametrize("name", ["a", "b"])
def test_corrupted_copy_is_not_committed(ring: Ring, name: str, piece: int) -> None:
    def corrupt(tensors, pieces, buffer, copy=shares.copy_pieces) -> None:
        copy(tensors, pieces, buffer)
        # Worker a copies a whole snapshot, but its share has only the last pieces.
        share = pieces[-3:] if name == "a" else pieces
        buffer[share[piece].offset] ^= 1

    ring.start("ab", every=2)
    ring.run(2)
    # Only one copy is corrupted. The first writer that fails removes the directory if it is empty,
    # so a slower one may fail for that reason instead.
    worker = ring.workers[name]
    with mock.patch.object(background if name == "a" else shares, "copy_pieces", corrupt):
        worker.saving.begin_step(ring.step)
    ring.run(1)
    until(lambda: worker.failures() or ring.manifests(), "the end of the checkpoint")
    assert not ring.manifests()
    assert "does not match the digest" in worker.failures()[0]


def test_copies_of_a_replaced_state_are_discarded(ring: Ring) -> None:
    a, b = ring.start("ab", every=2)
    ring.run(2)
    ring.begin_step()
    b.saving.discard()
    assert ring.store.latest(), "a worker must not discard another worker's snapshots"
    a.saving.discard()
    ring.run(1)
    assert a.failures() == ["the state of a differed from that of its peers"]
    assert not ring.store.latest()
    assert not ring.manifests()


def test_checkpoint_fails_without_memory_and_the_next_one_succeeds(ring: Ring) -> None:
    (a,) = ring.start("a", every=2, memory=())
    with (
        mock.patch.object(tempfile, "tempdir", str(ring.root / "missing")),
        mock.patch.object(private_memory, "free_memory", int),
    ):
        ring.run(3)
    assert "MB of memory are free" in a.failures()[0]
    ring.run(2)
    assert until(ring.manifests, "the commit")[0].step == 4


@pytest.mark.parametrize(
    ("name", "value", "finite"),
    [
        ("weight", 3e38, True),
        ("weight", torch.nan, False),
        ("weight", torch.inf, False),
        ("running_var", torch.inf, True),
        ("running_var", torch.nan, False),
    ],
)
def test_parameters_must_be_finite_and_buffers_not_nan(
    ring: Ring, name: str, value: float, finite: bool
) -> None:
    (a,) = ring.start("a")
    ring.run(1)
    getattr(a.model[1], name).data[:3] = value
    assert ring.finish() == [None]
    assert ring.manifests()[0].finite is finite


def test_final_checkpoint_needs_no_broker(ring: Ring) -> None:
    a, *_ = ring.start("abc", every=2)
    ring.run(2)
    ring.begin_step()  # The scripts leave their loops before this checkpoint is confirmed.
    assert ring.finish() == [None] * 3
    assert a.saving.saved_steps == 2
    torch.testing.assert_close(
        reknit.load(ring.root)["model"], a.model.state_dict(), rtol=0, atol=0
    )
    assert ring.assert_resumes(2).checkpoint.endswith("end")


def test_survivor_writes_the_whole_final_checkpoint(ring: Ring) -> None:
    (a,) = ring.start("a")
    ring.run(2)
    with pytest.raises(ConnectionError):
        a.saving.save_final(2, CHAIN, 1, "ab", mock.Mock(side_effect=ConnectionError))
    ring.generation += 1
    assert ring.finish() == [None]
    ring.assert_resumes(2)


@pytest.mark.parametrize("recovers", [False, True])
def test_final_checkpoint_is_retried_during_the_grace_period(
    ring: Ring, monkeypatch, recovers: bool
) -> None:
    (a,) = ring.start("a")
    ring.run(2)
    a.saving.request_leave(2)

    def write(*args: Any, write=Writer.write) -> Any:
        if not a.failures():
            raise OSError(errno.ENOSPC, "the disk is full")
        if recovers:
            return write(*args)
        ring.now += ring.settings["grace"]
        raise OSError(errno.ENOSPC, "the disk is full")

    monkeypatch.setattr(Writer, "write", write)
    monkeypatch.setattr(committer, "RETRY_PAUSE", 0.01)
    (error,) = ring.finish()
    if recovers:
        assert error is None
        ring.assert_resumes(2, memory=())
    else:
        assert "the disk is full" in error
        assert not ring.manifests()


def test_writer_without_memory_for_the_final_checkpoint_lets_no_peer_wait(ring: Ring) -> None:
    """The first writer reports the error. Any other one fails, so that the ring starts again."""
    a, b = ring.start("ab", memory=())
    ring.run(1)
    with (
        mock.patch.object(tempfile, "tempdir", str(ring.root / "missing")),
        mock.patch.object(private_memory, "free_memory", int),
    ):
        assert "MB of memory are free" in a.saving.save_final(1, CHAIN, 1, "ab", bool)
        with pytest.raises(StateError, match="MB of memory are free"):
            b.saving.save_final(1, CHAIN, 1, "ab", bool)


def test_ring_without_checkpoints_finishes_without_writing(ring: Ring) -> None:
    ring.start("ab", checkpoints=False, every=1)
    ring.run(3)
    assert ring.finish() == [None, None]
    assert not ring.manifests()


def test_resume_skips_damaged_checkpoints_but_never_starts_from_scratch(ring: Ring) -> None:
    ring.start("a")
    for _ in range(2):
        ring.run(2)
        ring.finish()
    latest, earlier = list_manifests(ring.root, JOB)
    flip_data_bit(latest.path)
    (skipped,) = ring.assert_resumes(2, memory=()).skipped
    assert latest.path.name in skipped
    flip_data_bit(earlier.path)
    with pytest.raises(CheckpointError, match="no usable checkpoint"):
        ring.new_worker(memory=()).restore()


@pytest.mark.parametrize(
    ("steps", "generation", "published"), [(0, 1, []), (0, 2, [0]), (3, 1, [3]), (3, 2, [3])]
)
def test_every_restore_is_published_except_the_first_start_from_scratch(
    ring: Ring, steps: int, generation: int, published: list[int]
) -> None:
    ring.start("a")
    ring.run(steps)
    ring.finish()
    worker = ring.new_worker()
    world = SimpleNamespace(generation=generation, first_generation=1)
    worker.saving.restore(world, has_initial_weights=True, inside_step=None)
    assert [event.step for event in worker.events] == published


def test_worker_restarts_if_it_cannot_return_to_the_state_to_resume(ring: Ring) -> None:
    (a,) = ring.start("a")
    world = SimpleNamespace(generation=2, first_generation=1)
    with pytest.raises(StateError, match="no longer has its initial weights"):
        a.saving.restore(world, has_initial_weights=False, inside_step=None)
    ring.run(2)
    with pytest.raises(StateError, match="in the middle of step 2"):
        a.saving.restore(world, has_initial_weights=False, inside_step=2)


def test_step_without_a_record_is_not_saved_as_verified(ring: Ring) -> None:
    (a,) = ring.start("a")
    ring.run(1)
    with mock.patch.object(a.ledger, "add"):
        ring.run(1)
    ring.finish()
    assert ring.assert_resumes(2, memory=()).verified_steps == 0


def test_resume_converts_the_step_to_another_batch_size(ring: Ring) -> None:
    ring.start("a")
    ring.run(4)
    ring.finish()
    worker = ring.new_worker(slots=8)
    assert worker.restore() == 2
    assert (worker.events[0].counted, worker.events[0].verified_steps) == (4, 0)


def test_restore_waits_for_the_store_but_reports_damage(ring: Ring, monkeypatch) -> None:
    attempts = [StoreUnreachable("no reply"), StoreUnreachable("full"), CheckpointError("damaged")]
    monkeypatch.setattr(restore, "read_latest", mock.Mock(side_effect=attempts))
    worker = ring.new_worker()
    errors = []
    clock = SimpleNamespace(sleep=lambda _: errors.append(worker.job.store_error))
    monkeypatch.setattr(restore, "time", clock)
    with pytest.raises(CheckpointError, match="damaged"):
        worker.restore()
    assert (errors, worker.job.store_error) == (["no reply", "full"], None)


# The schedule


@pytest.mark.parametrize(("every", "taken"), [(0, [301, 602]), (350, [350, 700])])
def test_default_interval_applies_unless_another_is_set(ring: Ring, every: int, taken) -> None:
    ring.start("ab", every)
    assert ring.run(700, SaveActivity.IDLE) == taken


@pytest.mark.parametrize("activity", [SaveActivity.WRITING, SaveActivity.COMMITTING])
def test_checkpoint_is_postponed_while_another_is_in_progress(ring: Ring, activity) -> None:
    ring.start("ab", every=10)
    assert ring.run(10, SaveActivity.IDLE) == [10]
    assert (ring.run(14, activity), ring.run(6, SaveActivity.IDLE)) == ([], [25, 30])


def test_request_causes_one_checkpoint_even_if_a_worker_receives_it_late(ring: Ring) -> None:
    for worker, taken in zip(ring.start("ab"), ([3], []), strict=True):
        worker.saving.on_event(CheckpointRequested(at_step=3))
        assert ring.run(9, SaveActivity.IDLE) == taken


@pytest.mark.parametrize(("saved", "taken"), [(10, [20]), (0, [14, 20])])
def test_checkpoint_is_repeated_only_if_it_has_lost_a_writer(ring: Ring, saved: int, taken) -> None:
    a, _ = ring.start("ab", every=10)
    ring.run(10, SaveActivity.IDLE)
    ring.run(1, SaveActivity.WRITING)
    a.saving.saved_steps = saved
    ring.start("b", every=10)
    ring.generation += 1
    assert ring.run(9, SaveActivity.IDLE) == taken


@pytest.mark.parametrize(
    ("saved", "steps", "activity"),
    [(8, 2, SaveActivity.IDLE), (0, 2, SaveActivity.IDLE), (0, 22, SaveActivity.WRITING)],
    ids=["committed", "failed", "blocked"],
)
def test_leaving_worker_stays_until_its_checkpoint_ends(ring: Ring, saved, steps, activity) -> None:
    a, b = ring.start("ab")
    ring.run(7, SaveActivity.IDLE)
    ring.leaving = ("b",)
    b.saving.request_leave(7)
    assert ring.run(1, SaveActivity.IDLE) == [8]
    assert (ring.run(5, SaveActivity.WRITING), ring.last.released) == ([], ())
    a.saving.saved_steps = saved
    assert (ring.run(steps, activity), ring.last.released) == ([], ("b",))


def test_worker_waits_for_a_ring_during_half_of_its_grace_period(ring: Ring) -> None:
    enabled, disabled = ring.new_worker().saving, ring.new_worker(checkpoint_dir="").saving
    assert not enabled.waits_for_ring(7)
    enabled.request_leave(7)
    disabled.request_leave(7)
    enabled.saved_steps = 7
    assert (enabled.waits_for_ring(7), enabled.waits_for_ring(8)) == (False, True)
    assert not disabled.waits_for_ring(8)
    ring.now += 16
    assert not enabled.waits_for_ring(8)


def test_checkpoint_of_discarded_steps_does_not_count_as_saved(ring: Ring) -> None:
    a, b = ring.start("ab")
    b.saving.saved_steps = 50
    ring.run(1)
    assert a.saving.saved_steps == b.saving.saved_steps == 0


# Snapshots


def test_new_worker_restores_the_latest_confirmed_snapshot(ring: Ring) -> None:
    ring.start("ab")
    ring.run(5)
    assert {part.step for part in ring.store.parts().values()} == {3, 4}
    ring.begin_step()
    assert ring.store.heartbeat_fields()["copied"] == 4
    assert ring.assert_resumes(4).memory


@pytest.mark.parametrize("is_log_lost", [False, True])
@pytest.mark.parametrize(
    ("generation", "good_step", "expected"), [(1, 2, 0), (2, 3, 3), (1, 4, 4), (0, 2, 4)]
)
def test_node_that_has_missed_a_rollback_restores_no_suspect_snapshot(
    ring: Ring, generation: int, good_step: int, expected: int, is_log_lost: bool
) -> None:
    """The node had no member in the rollback, so its snapshots of steps 3 and 4 remain."""
    ring.start("a")
    ring.run(5)
    worker = ring.new_worker()
    if is_log_lost:
        ring.new_worker("b", memory=()).saving.abandon_after(good_step, generation)
        worker.job.generation = GENERATIONS_PER_LOG + 1
    else:
        latest = {WorkerRolledBack: WorkerRolledBack("b", 1, generation, good_step)}
        worker.job.bus = True
        worker.job.latest = lambda kind, _timeout: latest.get(kind)
    assert worker.restore() == expected


@pytest.mark.parametrize(
    ("generation", "waits"), [(2, []), (GENERATIONS_PER_LOG + 1, ["no reply"])]
)
def test_snapshot_waits_for_the_storage_only_if_its_log_is_lost(
    ring: Ring, monkeypatch, generation: int, waits: list[str]
) -> None:
    ring.start("a")
    ring.run(5)
    outage = StoreUnreachable("no reply")
    monkeypatch.setattr(restore, "list_resumable", mock.Mock(side_effect=outage))
    monkeypatch.setattr(restore, "read_changes", mock.Mock(side_effect=[outage, []]))
    worker = ring.new_worker()
    errors = []
    clock = SimpleNamespace(sleep=lambda _: errors.append(worker.job.store_error))
    monkeypatch.setattr(restore, "time", clock)
    worker.job.generation = generation
    assert (worker.restore(), errors) == (4, waits)


def test_snapshot_needs_no_storage_if_the_takeover_has_found_no_rollback(
    ring: Ring, monkeypatch
) -> None:
    ring.start("a")
    ring.run(5)
    monkeypatch.setattr(restore, "list_resumable", mock.Mock(side_effect=StoreUnreachable("down")))
    monkeypatch.setattr(restore, "read_changes", mock.Mock(side_effect=AssertionError))
    worker = ring.new_worker()
    latest = {ControlPlaneHosted: ControlPlaneHosted("b", "run", precedes_rollbacks=True)}
    worker.job.generation = GENERATIONS_PER_LOG + 1
    worker.job.bus = True
    worker.job.latest = lambda kind, _timeout: latest.get(kind)
    assert worker.restore() == 4


@pytest.mark.parametrize(("seconds", "steps"), [(math.inf, {1, 6}), (0.0, {1})])
def test_snapshot_precedes_a_long_pause(ring: Ring, monkeypatch, seconds, steps) -> None:
    monkeypatch.setattr(CheckpointSchedule, "snapshot_interval", lambda *_: 1000.0)
    (worker,) = ring.start("a")
    ring.run(5)
    worker.saving.expect_pause(seconds)
    ring.run(2)
    assert {part.step for part in ring.store.parts().values()} == steps


def test_slowest_node_sets_the_interval_of_all_snapshots(ring: Ring, monkeypatch) -> None:
    intervals = itertools.cycle([2.0, 5.0])
    monkeypatch.setattr(CheckpointSchedule, "snapshot_interval", lambda *_: next(intervals))
    other = SnapshotStore(ring.agent)
    ring.start("a")
    ring.start("b", memory=tuple(other.paths().values()))
    ring.run(14)
    for store in (ring.store, other):
        assert {part.step for part in store.parts().values()} == {6, 11}


@pytest.mark.parametrize(
    ("event", "expected"),
    [("replacement", 1000), ("stop", 1000), ("drain", 1000), ("crash", 0), ("rollback", 0)],
)
def test_only_a_restore_after_a_failure_resets_the_uptime(ring: Ring, event, expected) -> None:
    node = SnapshotStore(ring.agent)
    a, *_ = ring.start("ac" if event == "drain" else "a")
    ring.run(1)
    ring.now += 1000
    if event == "drain":  # Too few nodes remain, so the ring takes a checkpoint.
        ring.leaving = ("a",)
        a.saving.request_leave(1)
    ring.run(1)
    if event == "stop":
        ring.finish()
    else:
        ring.run(1 if event == "drain" else 2)
    until(ring.manifests, "the commit")
    ring.leaving = ()

    *_, b = ring.start("b", memory=tuple(node.paths().values()))
    if event == "rollback":
        a.saving.discard()
    elif event != "replacement":
        ring.workers = {"b": b}
        ring.now += 5000
    if event != "replacement":
        ring.step = b.restore()
    ring.run(1)
    ring.workers = {"b": b}
    with mock.patch.object(CheckpointSchedule, "snapshot_interval", return_value=0) as interval:
        ring.run(3)
    _, uptime = interval.call_args.args
    assert expected < uptime < expected + 10


def test_new_node_takes_snapshots_when_only_checkpoints_remain(ring: Ring, monkeypatch) -> None:
    monkeypatch.setattr(CheckpointSchedule, "snapshot_interval", lambda *_: 1000)
    (a,) = ring.start("a")
    ring.run(3)
    node = SnapshotStore(ring.agent)
    ring.workers["b"] = b = ring.new_worker("b", memory=tuple(node.paths().values()))
    for step in (1, 2, 3):
        b.train(step)
    a.saving.on_event(CheckpointRequested(at_step=5))
    ring.run(3)
    assert {part.step for part in node.parts().values()} == {5}


def test_snapshots_resume_immediately_after_a_restore(ring: Ring, monkeypatch) -> None:
    monkeypatch.setattr(CheckpointSchedule, "snapshot_interval", lambda *_: 1000)
    (a,) = ring.start("a")
    ring.run(5)
    ring.step = restored = a.restore()
    ring.run(3)
    assert restored + 1 in {part.step for part in ring.store.parts().values()}


@pytest.mark.parametrize("in_description", [False, True])
def test_previous_snapshot_replaces_a_damaged_one(ring: Ring, in_description: bool) -> None:
    ring.start("a")
    ring.run(3)
    name, latest = max(ring.store.parts().items(), key=lambda item: item[1].step)
    with Path(ring.store.paths()[name]).open("r+b") as file:
        file.seek(DATA_OFFSET + in_description * latest.description_offset)
        file.write(b"damaged")
    assert ring.run_saver() == [1]
    assert "damaged" in ring.assert_resumes(1).skipped[0]
    assert ring.store.latest().step == 1


def test_snapshot_with_nan_is_skipped(ring: Ring) -> None:
    (a,) = ring.start("a")
    ring.run(2)
    a.model[0].weight.data[0, 0] = torch.nan
    ring.run(1)
    assert "NaN" in ring.assert_resumes(1).skipped[0]


def test_snapshot_remains_when_the_state_becomes_unserializable(ring: Ring) -> None:
    (a,) = ring.start("a")
    ring.run(2)
    a.optimizer.param_groups[0]["rates"] = (rate for rate in (0.1, 0.2))
    ring.run(2)
    (error,) = ring.finish()
    assert "rates is a generator" in error
    ring.assert_resumes(1)


def test_snapshots_are_freed_when_the_state_outgrows_the_budget(ring: Ring) -> None:
    (a,) = ring.start("a", snapshot_memory=1)
    ring.run(3)
    size = ring.store.latest().size
    a.notes.append(torch.zeros(100_000))
    ring.run(2)
    assert ring.store.latest() is None
    assert ring.store.heartbeat_fields()["copied_bytes"] < size


@pytest.mark.parametrize(("workers", "fits"), [(1, True), (8, False)])
def test_default_budget_reserves_a_copy_for_each_worker(ring: Ring, workers: int, fits) -> None:
    ring.start("a", local_workers=workers)
    with mock.patch.object(memory, "memory_budget", return_value=300_000):
        ring.run(2)
    assert bool(ring.store.latest()) is fits


def test_training_continues_without_the_files_of_an_agent(ring: Ring) -> None:
    (a,) = ring.start("a", memory=("/proc/1/fd/99999",) * 2)
    ring.run(2)
    assert a.saving.restorable_step() == -1


# The saver


@pytest.mark.parametrize("owners", [[], ["n"], ["killed"], [""], ["killed", "also killed"]])
def test_saver_takes_over_old_claims_and_saves_once(ring: Ring, monkeypatch, owners) -> None:
    monkeypatch.setattr(claim, "_POLL_INTERVAL", 0.0)
    ring.start("a")
    ring.run(3)
    for takeovers, owner in enumerate(owners):
        name = f"{RUN}.saving-c{'t' * takeovers}"
        (ring.root / JOB / "run-records/marks" / name).write_text(f"{owner}\n")
    assert ring.run_saver() == ring.run_saver() == [2]
    assert ring.assert_resumes(2, memory=()).verified_steps == 2


@pytest.mark.parametrize("succeeds", [False, True])
def test_saver_waits_while_another_renews_its_claim(ring: Ring, monkeypatch, succeeds) -> None:
    ring.start("a")
    ring.run(3)
    polls = itertools.count()

    def wait_for_renewal(_seconds: float) -> None:
        (file,) = ring.root.rglob("*.saving-*")
        previous = file.read_bytes()
        until(lambda: file.read_bytes() not in (previous, b""), "a renewal")
        if next(polls) > claim._POLLS_UNTIL_EXPIRY:
            if succeeds:
                ring.finish()
            writer.close()

    monkeypatch.setattr(claim, "_RENEWAL_INTERVAL", 0.01)
    monkeypatch.setattr(claim, "time", SimpleNamespace(sleep=wait_for_renewal))
    with ExitStack() as writer:
        assert writer.enter_context(claim.claim_save(replace(ring.agent, node="other"), "c"))
        assert ring.run_saver() == [3 if succeeds else 2]
        assert not list(ring.root.rglob("*.saving-*"))


# Memory that is not ready


@pytest.fixture
def slow_memory(ring: Ring, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Let all memory for copies count as large, and its allocation wait for the result."""
    is_released = threading.Event()
    ring.cleanup.callback(is_released.set)

    def start_late(work: Any, device: Any, start=memory.start_thread) -> Any:
        return start(lambda: is_released.wait() and work(), device)

    monkeypatch.setattr(memory, "SMALL_BYTES", 0)
    for module in (memory, private_memory):
        monkeypatch.setattr(module, "start_thread", start_late)
    return is_released


def run_until(ring: Ring, condition: Any, name: str) -> None:
    until(lambda: ring.run(1) is not None and condition(), name)


def test_snapshots_are_postponed_until_their_memory_is_ready(ring: Ring, slow_memory) -> None:
    (a,) = ring.start("a")
    with mock.patch.object(a.replica, "capture", wraps=a.replica.capture) as capture:
        ring.run(5)
    assert (ring.store.latest(), capture.call_count) == (None, 1)
    slow_memory.set()
    run_until(ring, ring.store.latest, "a snapshot")
    ring.assert_resumes(ring.step - 1)


def test_restarted_worker_keeps_the_snapshots_while_it_maps_them(ring: Ring, slow_memory) -> None:
    slow_memory.set()
    (old,) = ring.start("a")
    run_until(ring, lambda: len(ring.store.parts()) == 2, "two snapshots")
    old.saving._snapshots.unlock()
    slow_memory.clear()
    (new,) = ring.start("a")
    ring.step = restored = new.restore()
    ring.run(5)
    assert ring.store.latest().step == restored
    slow_memory.set()
    run_until(ring, lambda: ring.store.latest().step > restored, "a new snapshot")


@pytest.mark.parametrize("settings", [{}, {"memory": ()}], ids=["snapshots", "private"])
@pytest.mark.parametrize("has_base", [False, True])
def test_checkpoint_waits_for_the_memory_of_all_writers(
    frozen: Ring, slow_memory, settings: dict[str, Any], has_base: bool
) -> None:
    """It is due because of its interval, or because the frozen base must be written early."""
    frozen.has_base = has_base
    frozen.start("ab", checkpoint_every_seconds=1000 if has_base else 3, **settings)
    assert frozen.run(10) == []
    slow_memory.set()
    run_until(frozen, lambda: frozen.last.checkpoint, "the decision")
    step = frozen.step
    with mock.patch.object(private_memory, "start_thread", side_effect=AssertionError):
        frozen.run(1)
    until(lambda: any(frozen.manifests()), "the commit")
    frozen.assert_resumes(step, memory=())


@pytest.mark.parametrize("cause", ["steps", "request", "drain", "patience"])
def test_checkpoint_gets_its_step_without_ready_memory(ring: Ring, slow_memory, cause: str) -> None:
    a, b = ring.start("ab", every=3 if cause == "steps" else 0, checkpoint_every_seconds=1)
    assert ring.run(2) == []
    if cause == "request":
        a.saving.on_event(CheckpointRequested(at_step=3))
    elif cause == "drain":
        ring.leaving = ("b",)
        b.saving.request_leave(2)
    elif cause == "patience":
        ring.now += saving._MAX_POSTPONEMENT
    assert ring.run(1) == [3]
    slow_memory.set()
    ring.run(1)
    until(lambda: any(ring.manifests()), "the commit")
    ring.assert_resumes(3, memory=())


def test_slow_checkpoint_causes_no_allocation(ring: Ring, monkeypatch) -> None:
    responds = threading.Event()
    ring.cleanup.callback(responds.set)

    def stall(*args: Any, write=Writer.write) -> Any:
        responds.wait()
        return write(*args)

    monkeypatch.setattr(Writer, "write", stall)
    ring.start("ab", checkpoint_every_seconds=2)
    assert ring.run(4) == [3]
    for module in (memory, private_memory):
        monkeypatch.setattr(module, "start_thread", mock.Mock(side_effect=AssertionError))
    ring.now += 2 * saving._MAX_POSTPONEMENT
    assert ring.run(5) == []
    responds.set()
    run_until(ring, lambda: ring.last.checkpoint, "the next checkpoint")
    ring.run(1)
    until(lambda: len(list(filter(None, ring.manifests()))) == 2, "its commit")


# Copies in the background


class SlowCopies:
    """Lets the test end each copy of a worker, as a GPU would. Until then, its file is wrong."""

    def __init__(self, worker: Worker) -> None:
        self.copier = worker.saving._snapshots.copier
        self.copier.start = self._start
        self.started: list[int] = []

    def _start(
        self, part: contents.PartContents, buffer: Any, present: Any, **options: bool
    ) -> Future[bool]:
        if options:  # The copy for a checkpoint blocks.
            return background.BackgroundCopier().start(part, buffer, present, **options)
        self._data, self._buffer = part.copy().data, buffer
        self._future: Future[bool] = Future()
        self.copier.has_failed = False
        self.started.append(part.part.step)
        present.clear()
        buffer[:] = 0
        return self._future

    def end(self, *, is_right: bool = True, seconds: float = 0.0) -> None:
        if not self._future.done():
            self._buffer[:] = self._data if is_right else 1
            self.copier.has_failed, self.copier.seconds = not is_right, seconds
            self._future.set_result(is_right)


@pytest.fixture
def copies(ring: Ring) -> SlowCopies:
    """The worker has snapshots of the steps 1 and 2, and has started that of step 3."""
    (a,) = ring.start("a")
    ring.run(3)
    copies = SlowCopies(a)
    ring.cleanup.callback(copies.end)
    ring.begin_step()
    return copies


def snapshot_steps(ring: Ring) -> set[int]:
    return {part.step for part in ring.store.parts().values()}


def test_previous_snapshot_stays_whole_until_the_copy_is_verified(ring: Ring, copies) -> None:
    for step in (3, 4, 5):
        ring.run(1)
        ring.workers["a"].saving.record_step(step, StepRecord(step, 0, 0.0))
    assert (copies.started, snapshot_steps(ring)) == ([3], {2})
    ring.assert_resumes(2)
    copies.end()
    ring.begin_step()
    ring.assert_resumes(3)
    files = ring.workers["a"].saving._snapshots.files
    assert [list(parse_journal(file.mapping[:DATA_OFFSET])[1]) for file in files] == [[3, 4, 5]] * 2


def test_verified_copy_waits_for_the_commit(ring: Ring, copies) -> None:
    copies.end()
    ring.begin_step()
    assert snapshot_steps(ring) == {2}
    ring.run(1)
    assert snapshot_steps(ring) == {2, 3}


def test_wrong_copy_is_repeated_at_once_in_the_same_file(ring: Ring, copies) -> None:
    ring.now += 10
    copies.end(is_right=False, seconds=10)
    ring.run(3)
    assert (copies.started, snapshot_steps(ring)) == ([3, 5], {2})


def test_copy_of_a_discarded_state_is_never_sealed(ring: Ring, copies) -> None:
    ring.run(1)
    ring.workers["a"].saving.discard()
    copies.end()
    ring.run(1)
    assert not snapshot_steps(ring)


def test_lock_is_kept_during_a_copy(ring: Ring, copies) -> None:
    own, other = ring.workers["a"].saving._snapshots, ring.new_worker().saving._snapshots
    own.unlock()
    assert not other.try_to_lock()
    copies.end()
    own.unlock()
    assert other.try_to_lock()


def test_scheduled_checkpoint_follows_a_running_copy(ring: Ring, copies) -> None:
    ring.workers["a"].saving.on_event(CheckpointRequested(at_step=4))
    assert ring.run(1) == [4]
    threading.Timer(0.1, copies.end).start()
    ring.run(1)
    until(lambda: any(ring.manifests()), "the commit")
    assert snapshot_steps(ring) == {3, 4}
    ring.assert_resumes(4, memory=())


@pytest.mark.parametrize(("slower", "seconds", "cost"), [(0, 3, 0), (2, 3, 2), (60, 3, 3)])
def test_interval_follows_the_delay_of_the_steps(ring: Ring, copies, slower, seconds, cost) -> None:
    """A copy that the steps hide costs nothing, and an evaluation is not its cost either."""
    with mock.patch.object(CheckpointSchedule, "snapshot_interval", return_value=0) as interval:
        ring.run(2)
        ring.now += slower
        copies.end(seconds=seconds)
        ring.run(1)
    assert interval.call_args.args[0] == cost


# A frozen base


@pytest.fixture
def frozen(ring: Ring, monkeypatch: pytest.MonkeyPatch) -> Ring:
    monkeypatch.setattr("reknit.worker.state.checkpoints.frozen_base._MIN_BYTES", 100_000)
    ring.has_base = True
    return ring


def save_next_step(ring: Ring) -> None:
    """Take a checkpoint, and wait until it is committed and all workers know that."""
    step = ring.step + 1
    for worker in ring.workers.values():
        worker.saving.on_event(CheckpointRequested(at_step=step))
    assert ring.run(2) == [step]
    until(lambda: step in [each.step for each in ring.manifests() if each], "the checkpoint")
    for worker in ring.workers.values():
        until(lambda w=worker: w.saving.status(step).activity is SaveActivity.IDLE, "its writers")
        worker.saving.saved_steps = step
    ring.run(1)


def base_files(ring: Ring) -> dict[str, int]:
    return {path.name: path.stat().st_mtime_ns for path in (ring.root / JOB / "base").iterdir()}


def test_base_is_written_early(frozen: Ring) -> None:
    frozen.start("ab")
    assert frozen.run(3, SaveActivity.IDLE) == [2]


@pytest.mark.parametrize("has_snapshots", [True, False])
def test_base_is_written_once_by_any_number_of_workers(frozen: Ring, has_snapshots: bool) -> None:
    frozen.start("abc", **({} if has_snapshots else {"memory": ()}))
    save_next_step(frozen)
    written = base_files(frozen)
    del frozen.workers["c"]
    save_next_step(frozen)
    assert frozen.finish() == [None, None]

    assert base_files(frozen) == written
    assert [manifest.base_files.keys() for manifest in frozen.manifests()] == [written.keys()] * 3
    assert all(manifest.bytes < 100_000 for manifest in frozen.manifests())
    frozen.assert_resumes(frozen.step, memory=())


def test_base_is_copied_once_for_each_snapshot_file(
    frozen: Ring, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied: list[int] = []
    copy = shares.copy_pieces

    def record(tensors: Any, pieces: Any, buffer: Any) -> None:
        copied.extend(piece.size for piece in pieces)
        copy(tensors, pieces, buffer)

    for module in (shares, contents, background):
        monkeypatch.setattr(module, "copy_pieces", record)
    _, second = frozen.start("ab")
    assert second.saving._snapshots.try_to_lock()  # It must become the first writer.
    save_next_step(frozen)
    frozen.run(5)
    save_next_step(frozen)
    assert copied.count(second.model.base.nbytes) == 2
    assert frozen.assert_resumes(frozen.step - 1).memory


def test_changed_base_is_saved(frozen: Ring) -> None:
    workers = frozen.start("ab")
    save_next_step(frozen)
    frozen.run(3)
    for worker in workers:
        worker.model.base.data[-1] += 1
    frozen.run(3)
    assert frozen.assert_resumes(frozen.step - 1).memory
    frozen.finish()
    frozen.assert_resumes(frozen.step, memory=())


def test_script_replaces_a_damaged_base(frozen: Ring, capsys: pytest.CaptureFixture[str]) -> None:
    frozen.start("a")
    save_next_step(frozen)
    frozen.finish()
    (frozen.root / JOB / "base" / min(base_files(frozen))).unlink()
    frozen.assert_resumes(frozen.step, memory=())
    assert "uses the script's frozen weights" in capsys.readouterr().err


def test_agent_reuses_the_base_when_it_saves_a_snapshot(frozen: Ring) -> None:
    frozen.start("ab")
    save_next_step(frozen)
    written = base_files(frozen)
    frozen.run(3)
    step, _ = frozen.run_saver()
    assert base_files(frozen) == written
    frozen.assert_resumes(step, memory=())
