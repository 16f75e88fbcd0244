"""A script whose own mechanisms overlap with `state.loop()` gets a message with the remedy."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from typing import Any

import pytest
import torch
from torch import nn

import reknit
from support.forked_job import ForkedJob, Rank
from support.forked_training import Fault


@pytest.mark.parametrize(
    ("first_epoch", "error"), [(1, "differs from the saved one"), (2, "did not return to the loop")]
)
def test_hint_names_the_own_resume_of_a_script(
    job: ForkedJob, first_epoch: int, error: str
) -> None:
    def script(rank: Rank, first_epoch: int = 0) -> None:
        state = reknit.State(snapshot_every=1)
        for epoch in state.loop(range(first_epoch, 4)):
            for batch in state.loop(range(5)):
                if (epoch, batch) == (2, 3):
                    rank.crash()

    job.run(script)
    attempt = job.run(lambda rank: script(rank, first_epoch))

    assert error in attempt.output
    assert "also resumes from its own checkpoint" in attempt.output


def uneven(rank: Rank) -> Iterable[int]:
    return range(3 + 2 * rank.number)


def train_with_ddp(
    batches: Callable[[Rank], Iterable[int]],
    *,
    join: dict[str, bool] | None,
    wraps: tuple[str, ...] = ("epochs", "batches"),
    limit: int | None = None,
    crashes: bool = False,
) -> Fault:
    """Return a script that notes each step and its final weights."""

    def script(rank: Rank) -> None:
        torch.manual_seed(0)
        model = nn.parallel.DistributedDataParallel(nn.Linear(2, 1))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        state = reknit.State(model=model, optimizer=optimizer, snapshot_every=1)
        loops: Any = {name: state.loop if name in wraps else iter for name in ("epochs", "batches")}
        for epoch in loops["epochs"](range(3)):
            if crashes and epoch == 2:
                rank.crash()
            context = nullcontext() if join is None else model.join(**join)
            throws = join and join.get("throw_on_early_termination")
            with suppress(RuntimeError) if throws else nullcontext(), context:
                for batch in loops["batches"](batches(rank)):
                    if batch == limit:
                        break
                    rank.note("step")
                    model(torch.full((1, 2), batch + rank.number / 2)).square().sum().backward()
                    optimizer.step()
                    optimizer.zero_grad()
            with model.join():  # An evaluation would run here.
                pass
        rank.note(nn.utils.parameters_to_vector(model.parameters()).tolist())

    return script


def test_uneven_inputs_in_join_fail_before_the_first_step(job: ForkedJob) -> None:
    attempt = job.run(train_with_ddp(uneven, join={}), "aa")

    assert 0 not in attempt.exit_codes
    assert attempt.notes == [[], []]
    assert "between 3 and 5 batches" in attempt.output
    assert "pass only the loop over epochs" in attempt.output


def test_stream_in_join_causes_one_warning(job: ForkedJob) -> None:
    attempt = job.run(train_with_ddp(lambda _: iter(range(3)), join={}), "aa")

    assert attempt.exit_codes == [0, 0]
    assert attempt.output.count("does not support uneven inputs") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(train_with_ddp(lambda _: range(3), join={}), id="even"),
        pytest.param(train_with_ddp(lambda _: iter(range(3)), join=None), id="stream"),
        pytest.param(train_with_ddp(uneven, join=None, limit=2), id="break"),
        pytest.param(train_with_ddp(uneven, join={"enable": False}, limit=2), id="disabled"),
        pytest.param(train_with_ddp(uneven, join={"throw_on_early_termination": True}), id="throw"),
    ],
)
def test_ranks_that_run_the_same_iterations_complete(job: ForkedJob, script: Fault) -> None:
    """The evaluation after each epoch also uses `join()`, which leaves the model configured."""
    attempt = job.run(script, "aa")

    assert attempt.exit_codes == [0, 0], attempt.output
    assert "uneven inputs" not in attempt.output


@pytest.mark.slow
def test_join_inside_the_loop_over_epochs_resumes_exactly(job: ForkedJob) -> None:
    reference = job.run(train_with_ddp(uneven, join={}, wraps=()), "aa")
    job.run(train_with_ddp(uneven, join={}, wraps=("epochs",), crashes=True), "aa")

    attempt = job.run(train_with_ddp(uneven, join={}, wraps=("epochs",)), "aa")

    assert attempt.exit_codes == [0, 0], attempt.output
    assert "resuming after step" in attempt.output
    assert "warning" not in attempt.output
    assert [notes[-1] for notes in attempt.notes] == [notes[-1] for notes in reference.notes]
