"""Automatic and requested rollbacks never lose the latest good state."""

from __future__ import annotations

import math
import signal

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import reknit
from reknit.checkpoint.directory import read_changes
from reknit.events import (
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
    NumericalChecks,
    StepRanges,
)
from reknit.worker.process import agent_channel as channel
from support.forked_job import JOB, Attempt, ForkedJob, Rank
from support.forked_training import (
    damage_checkpoint,
    finish,
    leave_loops,
    on_rank,
    poison,
    restored_step,
    steps_of,
    stop,
    together,
    train,
    verdicts,
)

KILLED = -signal.SIGKILL


def faults(attempt: Attempt) -> list[tuple[str, str, int, int]]:
    """Return the outcome, the kind, the step and the latest good step of each reported fault."""
    found = [(message.outcome, message.fault) for message in attempt.sent(channel.FaultFound)]
    return [(outcome, fault.kind, fault.step, fault.good_step) for outcome, fault in found]


def replay_of(attempt: Attempt) -> NumericalChecks:
    return NumericalChecks(replay=attempt.sent(channel.FaultFound)[0].fault)


def test_transient_nan_on_one_rank_is_not_saved(job: ForkedJob) -> None:
    def poison_bias(rank: Rank) -> None:
        rank.state.model.bias.data[0] = math.nan

    failed = job.run(train({7: on_rank(1, poison_bias)}), "ab", checkpoint_steps=2)

    assert failed.exit_codes == [KILLED] * 2
    assert faults(failed) == [("detected", "non-finite", 8, 6)]
    assert job.checkpoint_steps == [2, 4, 6]
    assert job.nodes["a"].parts == [(4, 0), (4, 1), (6, 0), (6, 1)]

    replay = job.run(train(), "ab", numerical_checks=replay_of(failed))

    assert steps_of(replay) == [7, 8, 9, 10]
    assert faults(replay) == [("transient", "non-finite", 8, 6)]
    assert "differs" not in verdicts(replay), "the replay was compared with the suspect steps"


@pytest.mark.slow
def test_digests_of_suspect_steps_are_removed_from_the_checkpoint(job: ForkedJob) -> None:
    job.run(train({7: poison}), checkpoint_steps=6)
    job.requeue()

    attempt = job.run(train())

    assert steps_of(attempt) == [7, 8, 9, 10]
    assert "differs" not in verdicts(attempt)


@pytest.mark.slow
def test_replay_finds_the_first_step_of_a_reproducible_nan(job: ForkedJob) -> None:
    failed = job.run(train({7: poison}))
    replay = job.run(train({7: poison}), numerical_checks=replay_of(failed))

    assert faults(replay) == [("recurred", "non-finite", 7, 6)]
    assert replay.sent(channel.FaultFound)[0].fault.skip_steps == (7, 7)
    assert restored_step(job) == 6


def exhaust_memory(_: Rank) -> None:
    raise torch.OutOfMemoryError


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "accumulation", "expected"),
    [
        pytest.param(7, 1, (7, 7), id="no accumulation"),
        pytest.param(3, 2, (3, 4), id="start of an accumulation"),
        pytest.param(4, 2, (3, 4), id="end of an accumulation"),
        pytest.param(5, 2, None, id="the epoch may end the accumulation"),
        pytest.param(6, 2, None, id="the epoch may have restarted the accumulation"),
        pytest.param(1, 2, None, id="no optimizer step has been observed"),
    ],
)
def test_out_of_memory_error_is_skippable_only_if_its_update_is_known(
    job: ForkedJob, step: int, accumulation: int, expected: tuple[int, int] | None
) -> None:
    script = train({step: exhaust_memory}, accumulation=accumulation)
    failed = job.run(script, max_skipped_steps=1)
    replay = job.run(script, max_skipped_steps=1, numerical_checks=replay_of(failed))

    found = [(one.outcome, one.fault.skip_steps) for one in replay.sent(channel.FaultFound)]
    assert found == ([("skippable", expected)] if expected else [])
    assert replay.exit_codes == [KILLED if expected else 1]


@pytest.mark.slow
def test_out_of_memory_error_that_does_not_recur_is_transient(job: ForkedJob) -> None:
    failed = job.run(train({7: exhaust_memory}), max_skipped_steps=1)
    replay = job.run(train(), max_skipped_steps=1, numerical_checks=replay_of(failed))

    assert faults(replay) == [("transient", "out-of-memory", 7, 6)]
    assert steps_of(replay) == [7, 8, 9, 10]


@pytest.mark.slow
def test_out_of_memory_error_after_a_replay_does_not_name_its_samples(job: ForkedJob) -> None:
    failed = job.run(train({7: exhaust_memory}), max_skipped_steps=1)
    replay = job.run(
        train({10: exhaust_memory}), max_skipped_steps=1, numerical_checks=replay_of(failed)
    )

    later = replay.sent(channel.FaultFound)[-1].fault
    assert (later.step, later.samples) == (10, ())


@pytest.mark.slow
def test_out_of_memory_error_in_another_step_of_the_replay_is_not_skippable(job: ForkedJob) -> None:
    failed = job.run(train({8: exhaust_memory}), max_skipped_steps=1)
    replay = job.run(
        train({7: exhaust_memory}), max_skipped_steps=1, numerical_checks=replay_of(failed)
    )

    assert (faults(replay), replay.exit_codes) == ([], [1])


@pytest.mark.slow
def test_step_inside_the_accumulation_of_another_optimizer_is_not_skippable(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        model = torch.nn.Linear(1, 1)
        fast, slow = torch.optim.SGD([model.weight]), torch.optim.SGD([model.bias])
        state = reknit.State(model=model, fast=fast, slow=slow, snapshot_every=4)
        for step in state.loop(range(1, 13)):
            if step == 8:
                exhaust_memory(rank)
            model(torch.ones(1)).backward()
            for optimizer in [fast, slow] if step % 4 == 0 else [fast]:
                optimizer.step()
                optimizer.zero_grad()

    failed = job.run(script, max_skipped_steps=1)
    replay = job.run(script, max_skipped_steps=1, numerical_checks=replay_of(failed))

    assert (faults(replay), replay.exit_codes) == ([], [1])


def test_out_of_memory_error_after_the_optimizer_step_fails_the_rank(job: ForkedJob) -> None:
    evaluate = together(lambda rank: rank.state.optimizer.step(), exhaust_memory)
    attempt = job.run(train({7: evaluate}), max_skipped_steps=1)

    assert (faults(attempt), attempt.exit_codes) == ([], [1])


@pytest.mark.slow
def test_out_of_memory_error_after_a_resize_fails_the_rank(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        for step in reknit.State(snapshot_every=1).loop(range(9)):
            if rank.size == 1:
                exhaust_memory(rank)
            if step == 4:
                stop(rank)

    job.run(script, "ab")
    attempt = job.run(script, max_skipped_steps=1)

    assert "the world size changed" in attempt.output
    assert (faults(attempt), attempt.exit_codes) == ([], [1])


@pytest.mark.parametrize(
    ("fault", "step"),
    [
        pytest.param({6: together(poison, stop)}, 6, id="stop"),
        pytest.param({6: together(poison, leave_loops)}, 6, id="break"),
        pytest.param({10: poison}, 10, id="last step"),
    ],
)
def test_final_save_does_not_save_a_nan(job: ForkedJob, fault: dict, step: int) -> None:
    attempt = job.run(train(fault))

    assert attempt.exit_codes == [KILLED]
    assert faults(attempt) == [("detected", "non-finite", step, step - 2)]
    assert steps_of(attempt, "result") == []
    assert (job.checkpoint_steps, job.nodes["a"].parts[-1]) == ([], (step - 2, 0))
    assert job.nodes["a"].has_unsaved_snapshot


def test_non_finite_loss_is_checked_before_the_next_snapshot(job: ForkedJob) -> None:
    def script(_: Rank) -> None:
        model = torch.nn.Linear(1, 1)
        state = reknit.State(model=model, snapshot_every=100)
        for epoch in state.loop(range(4)):
            for _batch in state.loop(range(3)):
                if epoch == 2:
                    model.weight.data.fill_(math.nan)
                reknit.log(loss=math.nan if epoch == 2 else 1.0)

    assert faults(job.run(script)) == [("detected", "non-finite", 7, 1)]


def test_alert_saves_a_nan_as_a_suspect_checkpoint(job: ForkedJob) -> None:
    attempt = job.run(train({7: poison}), checkpoint_steps=4, on_numerical_fault="alert")

    assert attempt.exit_codes == [0]
    assert faults(attempt) == [("ignored", "non-finite", 8, 6)]
    assert [(one.step, one.finite) for one in job.checkpoints] == [
        (4, True),
        (8, False),
        (10, False),
    ]
    job.requeue()
    assert restored_step(job) == 4


def test_diverged_replica_is_saved_only_if_the_script_declares_it(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        model = DistributedDataParallel(torch.nn.Linear(2, 2))
        state = reknit.State(model=model, snapshot_every=2, replicas_may_differ=is_declared)
        for step in state.loop(range(1, 9)):
            if step == 3 and rank.number == 1:
                model.module.weight.data += 1

    is_declared = False
    failed = job.run(script, "aa")
    assert faults(failed) == [("detected", "replicas-differ", 4, 2)]
    assert job.nodes["a"].parts[-1] == (2, 1)

    replay = job.run(script, "aa", numerical_checks=replay_of(failed))
    assert faults(replay) == [("recurred", "replicas-differ", 3, 2)]
    assert job.nodes["a"].parts[-1] == (2, 1)

    is_declared = True
    declared = job.run(script, "aa")
    assert (faults(declared), declared.exit_codes, job.checkpoint_steps[-1]) == ([], [0, 0], 8)


@pytest.mark.parametrize("recurs", [False, True])
def test_flip_in_the_base_of_a_single_rank_is_rolled_back(job: ForkedJob, recurs: bool) -> None:
    def script(_rank: Rank) -> None:
        sizes = 5_000_000, 8, 8
        model = torch.nn.ParameterList(map(torch.ones, sizes)).requires_grad_(False)
        for step in reknit.State(model=model, snapshot_every=2).loop(range(1, 9)):
            model[1].data *= 0.9  # Neither of these edits resembles a flip.
            model[2].view(torch.int32)[0] += 1
            if step == 3 and flips:
                model[0].numpy().view("int32")[7] ^= 1 << 22

    flips = True
    failed = job.run(script, "a")
    assert faults(failed) == [("detected", "flipped-bit", 4, 2)]

    flips = recurs
    replay = job.run(script, "a", numerical_checks=replay_of(failed))
    assert faults(replay) == [("recurred" if recurs else "transient", "flipped-bit", 4, 2)]
    assert (replay.exit_codes, job.checkpoint_steps[-1]) == ([0], 8)


@pytest.mark.slow
def test_manifest_protects_the_checkpoint_before_a_loss_spike(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        for step in reknit.State(snapshot_every=50).loop(range(1, 121)):
            if step == 110 and rank.session.attached.generation == 1:
                rank.crash()
            if rank.number == 1:
                reknit.log(loss=100.0 if step > 70 else 1.0)

    job.run(script, "aa", checkpoint_steps=50)
    attempt = job.run(script, "aa", checkpoint_steps=50)

    (spike,) = attempt.sent(channel.SpikesChanged, rank=1)[-1].event.spikes
    assert (spike.step, spike.good_step, spike.has_checkpoint) == (71, 50, True)
    assert not attempt.sent(channel.SpikesChanged, rank=0)
    before, after, final = job.checkpoints
    assert (before.steps_before_spikes, before.normal_loss_step) == ((), 49)
    for manifest in after, final:
        (protected,) = manifest.steps_before_spikes
        assert before.step <= protected < spike.step
    assert final.normal_loss_step is None


def decisions(attempt: Attempt) -> list[type]:
    return [type(message.event) for message in attempt.sent(channel.HistoryDecided)]


def test_rollback_abandons_later_snapshots_and_checkpoints(job: ForkedJob) -> None:
    job.run(train({10: Rank.crash}), "ab", checkpoint_steps=4)
    job.request(HistoryRequest("request", rollback_to=4))

    attempt = job.run(train({6: Rank.kill}), "ab")

    assert steps_of(attempt) == [5]
    (decided,) = attempt.sent(channel.HistoryDecided)
    assert (decided.event.previous_step, decided.event.target.step) == (8, 4)
    assert restored_step(job, "ab") == 4
    assert job.save("ab").exit_codes == [0, 0]
    job.requeue()
    assert finish(job, "ab") == [5, 6, 7, 8, 9, 10]


def test_rollback_to_a_damaged_checkpoint_is_refused(job: ForkedJob) -> None:
    job.run(train({10: Rank.crash}), "ab", checkpoint_steps=4)
    damage_checkpoint(job, job.checkpoints[0], rank=1)
    job.request(HistoryRequest("request", rollback_to=4))

    attempt = job.run(train({10: Rank.kill}), "ab")

    assert decisions(attempt) == [HistoryChangeRefused]
    assert steps_of(attempt) == [9]
    assert read_changes(job.checkpoint_dir / JOB) == []


@pytest.mark.slow
def test_refused_rollback_of_a_submission_fails_before_any_step(job: ForkedJob) -> None:
    job.run(train({7: Rank.crash}), checkpoint_steps=4)
    job.request(HistoryRequest("request", rollback_to=3, resume="latest"))

    attempt = job.run(train())

    assert (attempt.exit_codes, steps_of(attempt)) == ([1], [])
    assert "no usable checkpoint of step 3" in attempt.output


@pytest.mark.slow
def test_recorded_rollback_is_not_applied_twice(job: ForkedJob) -> None:
    """The request is still pending if rank 0 has failed before it published the outcome."""
    request = HistoryRequest("request", rollback_to=4)
    job.run(train({10: Rank.crash}), checkpoint_steps=4)
    job.request(request)
    job.run(train({8: Rank.crash}))
    job.request(request)

    attempt = job.run(train({8: Rank.kill}))

    assert (decisions(attempt), steps_of(attempt)) == ([HistoryChanged], [7])
    assert len(read_changes(job.checkpoint_dir / JOB)) == 1


@pytest.mark.slow
def test_skipped_step_keeps_the_data_order_and_is_no_difference(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        state = reknit.State(total=torch.zeros(()), snapshot_every=100)
        for batch in state.loop(DataLoader(range(1, 9))):
            if batch == 8 and rank.session.attached.generation == 1:
                rank.crash()
            state.total += batch[0]
            rank.note(int(batch))

    job.run(script, checkpoint_steps=2)
    job.request(HistoryRequest("request", rollback_to=2, skip_steps=StepRanges.parse("4-5")))

    attempt = job.run(script)

    assert attempt.notes == [[3, 6, 7, 8]]
    assert "differs" not in verdicts(attempt)
