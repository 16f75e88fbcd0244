"""A restart skips the finished trainings of a script, and restores their final states."""

from __future__ import annotations

import os
import shutil
import sys
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import reknit
from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.process import agent_channel as channel
from reknit.worker.process import script_runner
from reknit.worker.state.batch_plan import BatchPlan, Constraints
from support.forked_job import ForkedJob, Rank
from support.forked_training import Storage, fill_disk, leave_loops, steps_of, train

FOLDS = 0, 1, 2


@pytest.mark.parametrize("is_requeued", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_finished_trainings_are_skipped(job: ForkedJob, is_requeued: bool) -> None:
    job.run(train({25: Rank.crash}, folds=FOLDS), "ab", checkpoint_steps=24)
    first, second, periodic = job.checkpoints
    assert periodic.requires == (first.directory, second.directory)
    if is_requeued:
        job.requeue()

    attempt = job.run(train(folds=FOLDS), "ab")

    assert attempt.exit_codes == [0, 0]
    assert steps_of(attempt, "result") == [10, 20, 30]
    assert steps_of(attempt) == list(range(25, 31))
    assert job.checkpoint_steps == [10, 20, 24, 30]
    assert job.checkpoints[-1].requires == periodic.requires
    assert not any(message.error for message in attempt.sent(channel.ResultChanged))
    milestones = [message.event for message in attempt.sent(channel.MilestonePassed)]
    assert [event.step for event in milestones if event.milestone == "restore"] == [24]


@pytest.mark.slow
def test_next_training_starts_at_its_beginning_when_it_has_no_state(job: ForkedJob) -> None:
    job.run(train({11: Rank.crash}, folds=[0, 1]))
    job.requeue()

    attempt = job.run(train(folds=[0, 1]))

    assert steps_of(attempt, "result") == [10, 20]
    assert steps_of(attempt) == list(range(11, 21))


def test_training_that_is_left_early_is_saved_when_the_next_one_starts(job: ForkedJob) -> None:
    job.run(train({8: leave_loops, 15: Rank.crash}, folds=[0, 1]), "ab")
    assert [(one.step, one.ends_training) for one in job.checkpoints] == [(7, True)]

    attempt = job.run(train(folds=[0, 1]), "ab")

    assert steps_of(attempt, "result") == [7, 20]
    assert steps_of(attempt)[0] > 11


def test_last_training_that_is_left_early_is_saved_only_for_export(job: ForkedJob) -> None:
    def script(rank: Rank) -> None:
        train({8: leave_loops})(rank)
        rank.note(rank.state.model.weight.tolist())
        dist.destroy_process_group()

    attempt = job.run(script, "ab")

    assert attempt.exit_codes == [0, 0]
    assert attempt.sent(channel.TrainingChanged)[-1].is_unfinished
    assert not any(message.error for message in attempt.sent(channel.ResultChanged))
    (final,) = job.checkpoints
    assert (
        reknit.load(job.path_of(final).parent)["model"]["weight"].tolist() == attempt.notes[0][-1]
    )
    job.save()
    assert job.checkpoint_steps == [8, 6]
    assert reknit.load(job.path_of(final).parent)["step"] == 7

    job.requeue()
    assert steps_of(job.run(train(), "ab")) == [7, 8, 9, 10]
    assert reknit.load(job.path_of(final).parent)["step"] == 10


@pytest.mark.parametrize("is_break", [True, False])
def test_final_weights_survive_only_a_failure_after_the_loop(
    job: ForkedJob, is_break: bool
) -> None:
    def script(_: Rank) -> None:
        state = reknit.State(weight=torch.zeros(1))
        for step in (each for each in state.loop(range(9))):  # As behind a progress bar.
            state.weight.add_(1)
            try:
                if step == 2 and not is_break:
                    raise OSError("the step has failed")
            finally:
                state.weight.add_(0)
            if step == 2:
                break
        raise OSError("the upload has failed")

    attempt = job.run(script)

    assert attempt.exit_codes == [1]
    saved = [reknit.load(job.path_of(each).parent)["weight"] for each in job.checkpoints]
    assert saved == ([3] if is_break else [])


@pytest.mark.slow
def test_rank_that_leaves_alone_does_not_wait_for_the_others(job: ForkedJob) -> None:
    def leave_on_rank_0(rank: Rank) -> None:
        rank.patch.setattr("reknit.worker.state.group._ANNOUNCEMENT_TIMEOUT", timedelta(seconds=1))
        if rank.number == 0:
            leave_loops(rank)

    def script(rank: Rank) -> None:
        train({8: leave_on_rank_0})(rank)
        script_runner.exit_handlers.pop()(0)
        sys.stderr.flush()
        os._exit(0)  # `ForkedJob` would wait for the other rank.

    attempt = job.run(script, "ab")

    assert (attempt.exit_codes[0], job.checkpoint_steps) == (0, [])
    assert "weights are not saved: not all ranks" in attempt.sent(channel.ResultChanged)[-1].error


@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_final_weights_are_saved_if_the_script_keeps_the_iterator(
    job: ForkedJob, nodes: str
) -> None:
    def script(rank: Rank) -> None:
        rank.state = state = reknit.State(weight=torch.zeros(1))
        rank.patch.setattr(rank, "steps", iter(state.loop(range(9))), raising=False)
        for _ in range(3):
            next(rank.steps)
            state.weight.add_(1)

    attempt = job.run(script, nodes)

    assert not any(message.error for message in attempt.sent(channel.ResultChanged))
    (final,) = job.checkpoints
    assert reknit.load(job.path_of(final).parent)["weight"] == 3


def test_script_that_leaves_before_its_resume_does_not_fail(job: ForkedJob) -> None:
    def script(rank: Rank, has_time: bool) -> None:
        state = reknit.State(snapshot_every=1)
        for _ in state.loop(range(2)):
            if not has_time:
                break
            for step in state.loop(range(5)):
                if step == 3:
                    rank.crash()

    job.run(lambda rank: script(rank, True))
    attempt = job.run(lambda rank: script(rank, False))

    assert attempt.exit_codes == [0]
    assert not any(message.error for message in attempt.sent(channel.ResultChanged))


def test_job_fails_if_the_final_weights_cannot_be_written(job: ForkedJob) -> None:
    attempt = job.run(train({7: fill_disk, 8: leave_loops}))

    assert "the final weights (step 8)" in attempt.sent(channel.ResultChanged)[-1].error


def test_final_state_is_not_copied_when_it_exceeds_the_free_memory(job: ForkedJob) -> None:
    def leave_without_memory(rank: Rank) -> None:
        rank.patch.setattr("reknit.worker.restart.results.memory_budget", lambda _: 0)
        leave_loops(rank)

    attempt = job.run(train({2: leave_without_memory, 11: leave_loops}, folds=[0, 1]))

    assert (attempt.exit_codes, job.checkpoint_steps) == ([0], [])
    assert "its final weights are not saved" in attempt.sent(channel.ResultChanged)[-1].error
    assert "the final state of training 1 was not saved" in attempt.output
    assert "rank 0 failed to copy it: MemoryError" in attempt.output


@pytest.mark.slow
def test_final_state_that_one_rank_cannot_copy_is_not_replaced_by_another(job: ForkedJob) -> None:
    def leave_without_memory(rank: Rank) -> None:
        if rank.number == 1:
            rank.patch.setattr("reknit.worker.restart.results.memory_budget", lambda _: 0)
        leave_loops(rank)

    failed = job.run(train({8: leave_without_memory, 15: Rank.crash}, folds=[0, 1]), "ab")
    assert "rank 1 failed to copy it: MemoryError" in failed.output

    attempt = job.run(train(folds=[0, 1]), "ab")

    assert attempt.exit_codes == [0, 0]
    assert "the final state of training 1 is unavailable" in attempt.output
    assert "so training starts again" in attempt.output
    assert "skipping training 1" not in attempt.output


def test_next_training_does_not_start_when_a_final_state_fits_nowhere(job: ForkedJob) -> None:
    def fail(rank: Rank) -> None:
        Storage(job).fail()
        rank.patch.setattr("reknit.worker.restart.results.memory_budget", lambda _: 0)

    attempt = job.run(train({10: fail}, folds=[0, 1]))

    assert (attempt.exit_codes, steps_of(attempt)[-1]) == ([1], 10)
    assert "failed to save the final state of training 1" in attempt.output


@pytest.mark.slow
def test_final_checkpoint_keeps_its_snapshot_until_the_storage_returns(job: ForkedJob) -> None:
    storage = Storage(job)

    attempt = job.run(train({10: storage.fail, 19: storage.repair}, folds=[0, 1]))

    assert (attempt.exit_codes, job.checkpoint_steps) == ([0], [10, 20])
    job.requeue()
    assert steps_of(job.run(train(folds=[0, 1])), "result") == [10, 20]


@pytest.mark.slow
def test_script_cannot_omit_a_finished_training(job: ForkedJob) -> None:
    job.run(train({15: Rank.crash}, folds=[0, 1]))

    omitted = job.run(train(folds=[1]))
    assert (omitted.exit_codes, omitted.notes) == ([1], [[]])
    assert "would receive the state of another training" in omitted.output

    shortened = job.run(train(folds=[0]))
    assert "the script ended after training 1" in shortened.sent(channel.ResultChanged)[-1].error

    shutil.rmtree(job.path_of(job.checkpoints[0]))
    assert "the final state of training 1 is unavailable" in job.run(train(folds=[0, 1])).output


def test_number_of_trainings_is_limited(job: ForkedJob) -> None:
    def script(_: Rank) -> None:
        for _fold in range(3):
            list(reknit.State(max_trainings=2).loop(range(2)))

    attempt = job.run(script)

    assert "starts more than 2 trainings" in attempt.output
    assert job.checkpoint_steps == [2, 4]


class Trainer:
    """Makes the calls of a framework's integration, for one epoch of six steps."""

    def __init__(self, rank: Rank, crash_at: int = 0, stop_at: int = 0) -> None:
        self.step = 0
        self._rank = rank
        self._crash_at = crash_at
        self._stop_at = stop_at

    def state_dict(self) -> dict[str, int]:
        return {"step": self.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.step = state["step"]

    def fit(self) -> None:
        """Note whether a state exists, the accumulation, and the first and the last step."""
        handle = TrainerHandle(reknit.State(snapshot_every=100), "attach")
        has_saved_state = handle.prepare()
        own = BatchPlan(self._rank.size, micro_batch_size=2, accumulation_steps=2)
        planner = handle.batch_planner
        accumulation = planner.apply(planner.choose(own), own, Constraints())
        loops = handle.start(trainer=self)
        assert loops.restore_counters(["trainer"]) == has_saved_state
        first = self.step
        loops.start()
        if not loops.is_skipped and self.step < 6:
            loops.start_epoch()
            for _ in loops.open_batches(range(6)):
                loops.start_step(prevents_skips=None)
                self.step += 1
                if self.step == self._crash_at:
                    self._rank.crash()
                if self.step == self._stop_at:
                    loops.stop_early(has_uncounted_step=True)
                    break
                if self.step == 3:
                    loops.mark_save()
                loops.step_completed(irregular=self.step == 3)
        if loops.is_skipped or self.step != self._stop_at:
            loops.finish()
        self._rank.note((has_saved_state, accumulation, first, self.step))


@pytest.mark.parametrize("is_requeued", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_trainer_finds_its_batch_settings_before_the_restore(
    job: ForkedJob, is_requeued: bool
) -> None:
    job.run(lambda rank: Trainer(rank, crash_at=5).fit(), "aa")
    if is_requeued:
        job.save()
        job.requeue()

    attempt = job.run(lambda rank: Trainer(rank).fit(), "a")

    assert attempt.notes == [[(True, 4, 3, 6)]]


@pytest.mark.slow
def test_trainer_that_stops_early_is_skipped_after_a_restart(job: ForkedJob) -> None:
    def script(rank: Rank, crash_at: int = 0) -> None:
        Trainer(rank, stop_at=4).fit()
        Trainer(rank, crash_at).fit()
        Trainer(rank).fit()

    assert job.run(lambda rank: script(rank, crash_at=5)).notes == [[(False, 2, 0, 4)]]
    assert job.run(script).notes == [[(True, 2, 4, 4), (True, 2, 3, 6), (False, 2, 0, 6)]]


@pytest.mark.slow
def test_trainer_resumes_after_its_last_step_only_if_that_has_a_checkpoint(job: ForkedJob) -> None:
    """A Trainer that has no step left would never write the missing checkpoint."""

    def fail(rank: Rank) -> None:
        fill_disk(rank)
        Trainer(rank).fit()
        rank.kill()

    job.run(fail)
    assert (job.nodes["a"].parts, job.checkpoint_steps) == ([(3, 0), (6, 0)], [])

    for first_step in 3, 6:
        assert job.run(lambda rank: Trainer(rank).fit()).notes == [[(True, 2, first_step, 6)]]
