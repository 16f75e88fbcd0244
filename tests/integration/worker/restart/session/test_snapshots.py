"""A snapshot survives its ranks and its node, and a resume from it is exact."""

from __future__ import annotations

import signal
from collections.abc import Callable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import reknit
from reknit.worker.process import agent_channel as channel
from reknit.worker.restart import session
from reknit.worker.restart.snapshots import sharing
from reknit.worker.state.snapshots import background, protocol
from support.forked_job import Attempt, ForkedJob, Rank, stop_request
from support.forked_training import (
    finish,
    restored_step,
    steps_of,
    train,
    verdicts,
)


def milestones(attempt: Attempt) -> list[tuple[str, int, int]]:
    events = [message.event for message in attempt.sent(channel.MilestonePassed)]
    return [(event.milestone, event.step, event.repeated_steps) for event in events]


def test_saving_does_not_change_the_result(job: ForkedJob) -> None:
    attempt = job.run(train(), "ab", checkpoint_steps=4)

    assert attempt.exit_codes == [0, 0]
    assert steps_of(attempt) == list(range(1, 11))
    assert "warning" not in attempt.output
    assert "left early" not in attempt.output
    assert "optimizer steps" not in attempt.output
    ends = [(manifest.step, manifest.ends_training) for manifest in job.checkpoints]
    assert ends == [(4, False), (8, False), (10, True)]
    assert all(manifest.is_regular and manifest.workers == 2 for manifest in job.checkpoints)
    for node in job.nodes.values():
        assert node.parts == [(8, 0), (8, 1), (10, 0), (10, 1)]
        assert not node.has_unsaved_snapshot
    assert [(one.step, one.snapshot_step) for one in attempt.counters] == [(10, 10)] * 2
    assert [one.is_unfinished for one in attempt.sent(channel.TrainingChanged)] == [True, False]
    assert [one.looping for one in attempt.sent(channel.Looping)] == [True, False]
    assert len(attempt.sent(channel.FinalSaveStarted)) == 1
    assert not any(one.error for one in attempt.sent(channel.ResultChanged))
    addresses = {name: node.address for name, node in job.nodes.items()}
    assert attempt.sent(channel.Peers) == [channel.Peers(1, addresses)]
    assert not attempt.sent(channel.MilestonePassed, rank=1)


@pytest.mark.parametrize("nodes", ["aa", pytest.param("ab", marks=pytest.mark.slow)])
def test_ranks_resume_from_memory_and_verify_the_repeated_step(job: ForkedJob, nodes: str) -> None:
    job.run(train({8: Rank.crash}), nodes)
    assert job.checkpoint_steps == []
    assert job.nodes["a"].has_unsaved_snapshot

    attempt = job.run(train(), nodes)

    assert steps_of(attempt) == [7, 8, 9, 10]
    assert "after step 6 from memory, repeating 1 completed step" in attempt.output
    assert "only a sample of the repeated steps" in attempt.output
    assert verdicts(attempt) == ["verified"]
    assert milestones(attempt) == [
        ("setup", 0, 0),
        ("restore", 6, 1),
        ("first_step", 7, 0),
        ("repeated_steps", 7, 0),
    ]
    assert job.nodes["a"].parts == [(8, 0), (8, 1), (10, 0), (10, 1)], "old files were not freed"


class LazySender:
    """The slowest possible network: a transfer starts only when a rank waits for it."""

    def __init__(self, *_: object) -> None:
        pass

    def submit(self, send: Callable[..., None], *arguments: object) -> Any:
        sent: Future[None] = Future()
        return SimpleNamespace(
            result=lambda: sent.done() or sent.set_result(send(*arguments)), done=sent.done
        )


def slow_network(rank: Rank) -> None:
    rank.patch.setattr("reknit.worker.restart.snapshots.replicated.ThreadPoolExecutor", LazySender)


@pytest.mark.parametrize(
    ("lost", "nodes"), [("a", "cb"), pytest.param("b", "ca", marks=pytest.mark.slow)]
)
def test_previous_snapshot_survives_a_node_while_the_latest_has_no_replica(
    job: ForkedJob, lost: str, nodes: str
) -> None:
    job.run(train({0: slow_network, 8: Rank.kill}), "ab")
    job.lose(lost)

    assert finish(job, nodes) == [5, 6, 7, 8, 9, 10]


@pytest.mark.slow
def test_snapshot_is_read_from_a_spare(job: ForkedJob) -> None:
    job.run(train({8: Rank.crash}), "ab")
    job.lose("a")

    attempt = job.run(train(), "cd")

    assert steps_of(attempt) == [7, 8, 9, 10]
    peers = [sorted(message.addresses) for message in attempt.sent(channel.Peers)]
    assert (peers[0], peers[-1]) == (["b", "c", "d"], ["c", "d"])


@pytest.mark.slow
def test_training_starts_again_when_a_part_is_lost(job: ForkedJob) -> None:
    job.run(train({0: slow_network, 2: Rank.kill}), "ab")
    job.lose("b")

    attempt = job.run(train({2: Rank.kill}), "ac")

    assert steps_of(attempt) == [1]
    assert "no complete snapshot or checkpoint exists" in attempt.output


@pytest.mark.slow
def test_replicas_avoid_the_nodes_that_are_leaving(job: ForkedJob) -> None:
    def stop(rank: Rank) -> None:
        rank.receive(stop_request(leaving=rank.number > 0))

    job.run(train({0: slow_network, 4: stop}), "abc")

    assert [rank for step, rank in job.nodes["a"].parts if step == 4] == [0, 1, 2]


def test_failed_replication_is_reported_and_training_continues(job: ForkedJob) -> None:
    def fail_twice(rank: Rank) -> None:
        put = protocol.put
        errors = [ConnectionResetError("reset")] * 2

        def put_or_fail(*arguments: Any) -> None:
            if errors:
                raise errors.pop()
            put(*arguments)

        rank.patch.setattr(protocol, "put", put_or_fail)

    attempt = job.run(train({0: fail_twice}), "ab")

    assert attempt.exit_codes == [0, 0]
    assert [message.error for message in attempt.sent(channel.ReplicationChanged)] == [
        "rank 0 failed to copy its snapshot to node b: reset",
        None,
    ]


def test_kill_during_a_snapshot_leaves_the_latest_complete_one(job: ForkedJob) -> None:
    def kill_after_the_next_copy(rank: Rank) -> None:
        copy_pieces = background.copy_pieces

        def copy_and_kill(*arguments: Any) -> None:
            copy_pieces(*arguments)
            rank.kill()

        rank.patch.setattr(background, "copy_pieces", copy_and_kill)

    # The second attempt is killed in its first snapshot, which must keep the inherited one.
    for _ in range(2):
        attempt = job.run(train({6: kill_after_the_next_copy}))
        assert attempt.exit_codes == [-signal.SIGKILL]
        assert job.nodes["a"].parts == [(4, 0)]
    assert restored_step(job) == 4


@pytest.mark.parametrize("function", ["checksums", "place"])
def test_no_snapshot_follows_a_failed_collective(job: ForkedJob, function: str) -> None:
    """The collective is aborted while the ranks read their state, or just before they write it."""

    def abort_later(rank: Rank) -> None:
        module = sharing if function == "place" else session
        original = getattr(module, function)
        backend = SimpleNamespace(get_error=lambda: SimpleNamespace(name="TIMEOUT"))

        def abort(*arguments: Any) -> Any:
            target = "reknit._compat.torch_internals.accelerator_backends"
            rank.patch.setattr(target, lambda: [("0", backend)])
            return original(*arguments)

        rank.patch.setattr(module, function, abort)

    attempt = job.run(train({6: abort_later}))

    assert "a collective of process group 0 has failed" in attempt.output
    assert job.nodes["a"].parts == [(2, 0), (4, 0)]


def test_checkpoints_continue_when_snapshots_exceed_the_budget(job: ForkedJob) -> None:
    job.context["snapshot_memory"] = 1

    def declare(rank: Rank) -> None:
        rank.state.history = []

    def grow(rank: Rank) -> None:
        rank.state.history.append(torch.ones(2**18))

    attempt = job.run(train({0: declare, 3: grow, 10: Rank.crash}), checkpoint_steps=4)

    assert attempt.output.count("a failure costs all steps since the latest checkpoint") == 1
    assert job.checkpoint_steps == [4, 8]
    assert job.nodes["a"].parts == [(2, 0)]
    assert attempt.counters[0].snapshot_step == 2
    assert steps_of(job.run(train({0: declare}))) == [9, 10]


def test_snapshot_waits_for_the_end_of_an_accumulation(job: ForkedJob) -> None:
    job.run(train({9: Rank.crash}, accumulation=3))
    assert job.nodes["a"].parts == [(3, 0), (6, 0)]

    assert steps_of(job.run(train(accumulation=3)), accumulation=3) == [7, 8, 9, 10]


@pytest.mark.slow
def test_snapshot_precedes_the_epoch_when_an_update_has_ended_the_last_one(job: ForkedJob) -> None:
    job.run(train({7: Rank.crash}, accumulation=5))
    assert job.nodes["a"].parts == [(5, 0)]

    assert steps_of(job.run(train(accumulation=5)), accumulation=5) == [6, 7, 8, 9, 10]


@pytest.mark.slow
def test_failure_after_the_loop_repeats_its_last_step(job: ForkedJob) -> None:
    """The code after a loop may use the variables that its body assigns."""
    finish(job)
    assert finish(job) == [9, 10]


def test_undeclared_state_is_reported(job: ForkedJob) -> None:
    def change_weights(rank: Rank) -> None:
        rank.state.model.bias.data += 1

    job.run(train({8: Rank.crash}))
    for _ in range(4):  # The ranks restart to confirm the difference.
        job.run(train({7: change_weights}))
    attempt = job.run(train({7: change_weights}))

    assert (attempt.exit_codes, verdicts(attempt)) == ([1], ["differs"])
    assert job.nodes["a"].parts == [(4, 0), (6, 0)], "the wrong state was saved"


@pytest.mark.slow
def test_resume_test_repeats_the_steps_after_its_snapshot(job: ForkedJob) -> None:
    job.settings["test_resume_at"] = 3
    assert job.run(train()).exit_codes == [-signal.SIGKILL]
    assert job.nodes["a"].parts == [(2, 0), (3, 0)]

    attempt = job.run(train())

    assert (attempt.exit_codes, verdicts(attempt)) == ([0], ["verified"])
    assert steps_of(attempt) == [4, 5, 6, 7, 8, 9, 10]


@pytest.mark.slow
def test_interval_of_the_launcher_applies_unless_the_script_has_one(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        for step in reknit.State().loop(range(20)):
            if step == 7:
                rank.crash()

    job.run(script, snapshot_steps=3)
    assert job.nodes["a"].parts == [(3, 0), (6, 0)]

    job.requeue()
    job.context["resume"] = False
    job.run(train({8: Rank.crash}), snapshot_steps=3)
    assert job.nodes["a"].parts == [(4, 0), (6, 0)]


def test_ranks_at_different_steps_save_nothing(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        # Rank 0 ends its loop while rank 1 coordinates after its first step.
        list(reknit.State().loop(range(2 * rank.number)))

    attempt = job.run(script, "aa")

    assert "all ranks must run the same iterations" in attempt.output
    assert (job.nodes["a"].parts, job.checkpoint_steps) == ([], [])
