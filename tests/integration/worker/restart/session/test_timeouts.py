"""The ranks wait for a late rank at a coordination point as long as the script itself would."""

from __future__ import annotations

import datetime
import signal
import time
from collections.abc import Iterable

import pytest
import torch

import reknit
from support.forked_job import ForkedJob, Rank
from support.forked_training import Fault

SCRIPT_TIMEOUT = datetime.timedelta(seconds=0.1)
STEPS = 4


def work_alone(late_step: int, work: Fault, *, has_length: bool = True) -> Fault:
    """Return a script in which rank 1 works after the last collective of one step."""

    def script(rank: Rank) -> None:
        steps: Iterable[int] = range(1, STEPS + 1)
        state = reknit.State(model=torch.nn.Linear(1, 1), snapshot_every=1)
        for step in state.loop(steps if has_length else iter(steps)):
            if step == late_step:
                # The short timeout must not apply to the other steps, which a busy machine delays.
                rank.patch.setattr(
                    "reknit.worker.state.group.default_group_timeout", lambda: SCRIPT_TIMEOUT
                )
                if rank.number == 1:
                    work(rank)

    return script


def hang(rank: Rank) -> None:
    rank.kill()  # Rank 0 never joins its barrier, so only the exit of rank 0 ends the wait.


def evaluate(_rank: Rank) -> None:
    time.sleep(5 * SCRIPT_TIMEOUT.total_seconds())


def test_hang_ends_with_the_timeout_of_the_script(job: ForkedJob) -> None:
    attempt = job.run(work_alone(2, hang), "ab")

    assert attempt.exit_codes == [1, -signal.SIGKILL]
    assert "Timed out waiting 100ms" in attempt.output


def test_rank_may_work_alone_after_the_last_collective(job: ForkedJob) -> None:
    assert job.run(work_alone(STEPS, evaluate), "ab").exit_codes == [0, 0]


@pytest.mark.slow
def test_last_step_of_a_loop_without_a_length_times_out_only_once(job: ForkedJob) -> None:
    job.run(work_alone(STEPS, hang, has_length=False), "ab")

    assert job.run(work_alone(STEPS, evaluate, has_length=False), "ab").exit_codes == [0, 0]
