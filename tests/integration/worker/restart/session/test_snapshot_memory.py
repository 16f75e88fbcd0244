"""No step waits for the memory of a snapshot, unless the user has asked for that step."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
import torch

import reknit
from reknit.worker.state.snapshots import memory, private_memory
from reknit.worker.state.snapshots.cost import SnapshotCost
from support.forked_job import ForkedJob, Rank, stop_request

STEPS = 12


def large_loop(rank: Rank, size: int = 100_000, **options: int):
    """Yield the steps of a training whose snapshots count as large."""
    rank.patch.setattr(memory, "SMALL_BYTES", 0)
    rank.patch.setattr("reknit.worker.restart.schedule._COORDINATION_SECONDS", 0)
    weights = torch.zeros(size)
    state = reknit.State(weights=weights, **options)
    for step in state.loop(range(STEPS)):
        weights[step] += 1
        yield step
    assert weights.sum() == STEPS


def hold_allocations(rank: Rank) -> threading.Event:
    """Let memory be prepared only once the returned event is set."""
    released = threading.Event()
    prepare = memory.SnapshotFile._prepare

    def prepare_later(*arguments: object) -> None:
        assert threading.current_thread() is not threading.main_thread()
        released.wait()
        prepare(*arguments)

    rank.patch.setattr(memory.SnapshotFile, "_prepare", prepare_later)
    return released


def wait_for_allocations() -> None:
    for thread in threading.enumerate():
        if thread.name == "reknit-device":
            thread.join()


def inodes(job: ForkedJob) -> set[int]:
    return {Path(path).stat().st_ino for path in job.nodes["a"].store.paths().values()}


def test_snapshot_is_postponed_until_all_ranks_have_memory(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        released = hold_allocations(rank)
        for step in large_loop(rank):
            if step == 2 + 3 * rank.number:
                released.set()
            if released.is_set():
                wait_for_allocations()
            if step == 7:
                rank.crash()

    job.run(script, "aa")

    assert job.nodes["a"].parts == [(6, 0), (6, 1), (7, 0), (7, 1)]


@pytest.mark.parametrize("reason", ["snapshot_every", "checkpoint", "stop"])
def test_scheduled_save_waits_for_its_memory(job: ForkedJob, reason: str) -> None:
    def script(rank: Rank) -> None:
        released = hold_allocations(rank)
        allocate = memory.SnapshotFile.allocate

        def release_and_allocate(*arguments: object, **options: object) -> object:
            released.set()
            return allocate(*arguments, **options)

        rank.patch.setattr(memory.SnapshotFile, "allocate", release_and_allocate)
        for step in large_loop(rank, **{reason: 4} if reason == "snapshot_every" else {}):
            if step == 3 and reason == "stop":
                rank.receive(stop_request())
            if step == 4:
                rank.crash()

    job.run(script, checkpoint_steps=4 if reason == "checkpoint" else 0)

    assert job.nodes["a"].parts == [(4, 0)]


def test_restart_reuses_the_files_of_the_agent(job: ForkedJob) -> None:
    def crash_after(last: int):
        def script(rank: Rank) -> None:
            for step in large_loop(rank, snapshot_every=2):
                wait_for_allocations()
                # A checkpoint that is still reading the older file would need a third one.
                rank.session.finish_saving()
                if step == last:
                    rank.crash()

        return script

    job.run(crash_after(4), "aa")
    # Open files keep their numbers from being reused.
    held = [os.open(path, os.O_RDONLY) for path in job.nodes["a"].store.paths().values()]
    before = inodes(job)
    job.run(crash_after(8), "aa")
    after = inodes(job)
    for descriptor in held:
        os.close(descriptor)

    assert len(before) == 4
    assert after == before
    assert job.nodes["a"].parts == [(6, 0), (6, 1), (8, 0), (8, 1)]
    assert job.run(lambda rank: list(large_loop(rank)), "aa").exit_codes == [0, 0]


@pytest.mark.parametrize("growth", [5000, 100_000])
def test_state_that_grows_in_every_step_gets_snapshots(job: ForkedJob, growth: int) -> None:
    def script(rank: Rank) -> None:
        history = [torch.ones(100_000)]
        rank.patch.setattr(memory, "SMALL_BYTES", 0)
        rank.patch.setattr("reknit.worker.restart.schedule._COORDINATION_SECONDS", 0)
        for step in reknit.State(history=history).loop(range(STEPS)):
            history.append(torch.ones(growth))
            wait_for_allocations()
            if step == 8:
                rank.crash()

    job.run(script)

    assert len(job.nodes["a"].parts) == 2


@pytest.mark.parametrize(("nodes", "expected"), [("ab", [2, 3]), ("ac", [3, 3])])
def test_expensive_snapshot_waits_only_after_one_failure_and_with_replicas(
    job: ForkedJob, nodes: str, expected: list[int]
) -> None:
    """The first attempt takes the snapshots of steps 1 and 2, and each later one runs one step."""

    def script(rank: Rank) -> None:
        rank.patch.setattr(SnapshotCost, "seconds", lambda *_: 100.0)
        rank.patch.setattr("reknit.worker.restart.schedule._COORDINATION_SECONDS", 0)
        for count, _ in enumerate(reknit.State(weights=torch.ones(9999)).loop(range(STEPS))):
            rank.session.finish_saving()
            if count == (1 if rank.session.restored_step else 3):
                rank.crash()

    job.run(script, "ab")
    steps = []
    for _ in range(2):
        job.run(script, nodes)
        steps.append(max(job.nodes["a"].parts)[0])

    assert steps == expected


def test_checkpoint_by_time_waits_for_memory_beyond_the_budget(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        released = threading.Event()
        allocate = private_memory._allocate
        rank.patch.setattr(
            private_memory, "_allocate", lambda size: released.wait() and allocate(size)
        )
        for step in large_loop(rank, size=200_000):
            if step == 3:
                released.set()
                wait_for_allocations()
            if step == 4:
                rank.crash()

    job.context["snapshot_memory"] = 1
    job.run(script, checkpoint_seconds=1e-9)

    assert job.checkpoint_steps == [4]
