"""A resume that changes the result stops the job, unlike a difference that each run has."""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import reknit
from reknit.worker.process import agent_channel as channel
from support.forked_job import Attempt, ForkedJob, Rank, stop_request
from support.forked_training import leave_loops, steps_of, train, verdicts

FLAG = "--on-resume-mismatch alert"
REPLAYS = 5
Fault = Callable[[Rank], object]


def preempt(rank: Rank) -> None:
    rank.receive(stop_request(leaving=True))


class Samples:
    def __init__(self, traits: str) -> None:
        self._traits = traits
        is_split = "split" in traits
        self._rows = np.random.default_rng(None if is_split else 0).permutation(1000)[:40]
        self._loads = itertools.count()

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> torch.Tensor | tuple[torch.Tensor, int]:
        row = next(self._loads) if "cursor" in self._traits else int(self._rows[index])
        noise = np.random.default_rng().random() if "augmented" in self._traits else 0.0
        image = torch.tensor([row + noise], dtype=torch.float64)
        return image if "unlabeled" in self._traits else (image, row)


def script(traits: str, fault: Fault | None = None, at: int = 4) -> Fault:
    """Return a script of ten steps, which takes a snapshot after step 1 and every third step."""

    def run(rank: Rank) -> None:
        model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64).requires_grad_(False)
        model.weight.zero_()
        state = reknit.State(model=model, step=0, snapshot_every=3)
        loader = DataLoader(Samples(traits), 4)
        for undeclared, batch in enumerate(state.loop(loader, replay="replay" in traits), 1):
            state.step += 1
            model.weight += batch[0].sum()
            if "counter" in traits:
                model.weight += undeclared
            if "kernel" in traits:
                model.weight += int.from_bytes(os.urandom(4))
            rank.note(state.step)
            if fault and state.step == at:
                fault(rank)

    return run


def resume(job: ForkedJob, traits: str, nodes: str = "a", **settings: str) -> Attempt:
    """Run attempts as the agents would, until the ranks request no further replay."""
    for _ in range(REPLAYS + 1):
        attempt = job.run(script(traits), nodes, **settings)
        if attempt.exit_codes[0] != -signal.SIGKILL:
            return attempt
    pytest.fail("the ranks keep restarting")


def interrupt(job: ForkedJob, traits: str, event: str, nodes: str = "a") -> None:
    if event == "crash":
        job.run(script(traits, Rank.crash, at=5), nodes)
    else:
        job.run(script(traits, preempt, at=3), nodes)
        job.requeue()


EVENTS = ["crash", "preemption"]


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("traits", ["counter", "split", "split augmented", "cursor"])
def test_lost_state_stops_the_job_until_the_user_accepts_it(
    job: ForkedJob, traits: str, event: str
) -> None:
    interrupt(job, traits, event)
    saved = job.checkpoint_steps

    stopped = resume(job, traits)

    assert (stopped.exit_codes, verdicts(stopped)) == ([1], ["differs"])
    assert FLAG in stopped.output
    assert job.checkpoint_steps == saved
    accepted = job.run(script(traits), on_resume_mismatch="alert")
    assert (accepted.exit_codes, accepted.notes) == ([0], [list(range(4, 11))])


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("traits", ["kernel", "augmented", "augmented unlabeled replay"])
def test_difference_that_each_run_has_does_not_stop_the_job(
    job: ForkedJob, traits: str, event: str
) -> None:
    interrupt(job, traits, event)

    resumed = resume(job, traits)

    assert (resumed.exit_codes, resumed.notes) == ([0], [list(range(4, 11))])
    assert verdicts(resumed)
    assert "differs" not in verdicts(resumed)


@pytest.mark.parametrize(("traits", "code"), [("counter", 1), ("kernel", 0)])
def test_all_ranks_reach_the_same_verdict(job: ForkedJob, traits: str, code: int) -> None:
    interrupt(job, traits, "preemption", "ab")
    assert resume(job, traits, "ab").exit_codes == [code] * 2


@pytest.mark.parametrize(("is_random", "code"), [(False, 1), (True, 0)])
def test_difference_after_a_further_snapshot_is_replayed_from_there(
    job: ForkedJob, is_random: bool, code: int
) -> None:
    """Step 2 is identical and followed by a snapshot, and only step 3 differs."""

    def run(rank: Rank, crashes: bool = False) -> None:
        model = torch.nn.Linear(1, 1).requires_grad_(False)
        state = reknit.State(model=model, snapshot_every=100)
        for count, step in enumerate(state.loop(range(1, 9))):
            if step == 3:
                model.weight += int.from_bytes(os.urandom(2)) if is_random else count
            if step == 4 and crashes:
                rank.crash()

    def run_with_all_digests(rank: Rank) -> None:
        rank.patch.setattr("reknit.worker.restart.schedule.Schedule.digest_interval", lambda *_: 1)
        run(rank, crashes=True)

    job.run(run_with_all_digests)
    restarts = 2 if is_random else REPLAYS
    codes = [job.run(run).exit_codes for _ in range(restarts + 1)]
    assert codes == [[-signal.SIGKILL]] * restarts + [[code]]


@pytest.mark.parametrize("equal_replays", [2, pytest.param(REPLAYS - 1, marks=pytest.mark.slow)])
def test_random_choice_that_is_equal_in_some_replays_does_not_stop_the_job(
    job: ForkedJob, equal_replays: int
) -> None:
    def run_with_choice(rank: Rank, *, flips: bool, crashes: bool = False) -> None:
        samples = Samples("unlabeled")
        loader = DataLoader(
            samples, 4, collate_fn=lambda rows: torch.cat(rows[:: -1 if flips else 1])
        )
        for step, _ in enumerate(reknit.State(snapshot_every=100).loop(loader), 1):
            if step == 3 and crashes:
                rank.crash()

    job.run(partial(run_with_choice, flips=False, crashes=True))
    for _ in range(equal_replays):
        assert job.run(partial(run_with_choice, flips=True)).exit_codes == [-signal.SIGKILL]
    attempt = job.run(partial(run_with_choice, flips=False))

    assert (attempt.exit_codes, verdicts(attempt)) == ([0], ["nondeterministic"])


def test_preempted_job_is_verified_by_one_further_step(job: ForkedJob) -> None:
    stopped = job.run(train({4: preempt}), "ab")
    assert stopped.exit_codes == [-signal.SIGTERM] * 2
    assert (steps_of(stopped), job.checkpoint_steps) == ([1, 2, 3, 4, 5], [4])

    job.requeue()
    resumed = job.run(train(), "cd")

    assert (steps_of(resumed), verdicts(resumed)) == (list(range(5, 11)), ["verified"])


def fail(_: Rank) -> None:
    raise ValueError("the further step fails")


def hang(_: Rank) -> None:
    signal.pause()


@pytest.mark.parametrize("fault", [fail, hang])
def test_further_step_cannot_prevent_the_stop(
    job: ForkedJob, fault: Fault, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.worker.restart.stops._FURTHER_STEP_SECONDS", 0.1)

    stopped = job.run(train({2: preempt, 3: fault}))

    assert (stopped.exit_codes, job.checkpoint_steps) == ([-signal.SIGTERM], [2])


def test_difference_that_is_reported_before_a_break_fails_the_job(job: ForkedJob) -> None:
    def run(rank: Rank) -> None:
        for _ in reknit.State().loop(range(3)):
            break
        rank.session.resume_check.report_difference("the best model is lost")

    assert FLAG in job.run(run).sent(channel.ResultChanged)[-1].error


@pytest.mark.parametrize("differing_rank", [None, 0, 1])
def test_final_weights_are_not_exported_if_the_resume_differs_on_any_rank(
    job: ForkedJob, differing_rank: int | None
) -> None:
    def run(rank: Rank) -> None:
        train({3: leave_loops})(rank)
        if rank.number == differing_rank:
            rank.session.resume_check.report_difference("the best model is lost")

    attempt = job.run(run, "ab")

    errors = [message.error for message in attempt.sent(channel.ResultChanged)]
    assert job.checkpoint_steps == ([3] if differing_rank is None else [])
    assert any(errors) == (differing_rank is not None)
