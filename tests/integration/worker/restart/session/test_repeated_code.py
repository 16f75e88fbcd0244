"""The code that a resume repeats before an inner loop never saves the weights of a later step."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch

import reknit
from support.forked_job import ForkedJob, Rank
from support.forked_training import verdicts

Write = Callable[[torch.Tensor, Path], object]


def write_pickle(weight: torch.Tensor, path: Path) -> None:
    with path.open("wb") as file:
        pickle.dump(weight.tolist(), file)


def write_safetensors(weight: torch.Tensor, path: Path) -> None:
    safetensors.torch.save_file({"weight": weight}, path)


def write_torch(weight: torch.Tensor, path: Path) -> None:
    torch.save(weight, path)


def write_text(_: torch.Tensor, path: Path) -> None:
    path.write_text("the first loop has ended")


def script_for(
    write: Write,
    path: Path,
    *,
    crash_at: int = 0,
    trains_twice: bool = True,
    at_start: bool = False,
) -> Callable[[Rank], None]:
    """Return a script with one epoch of two loops, which has four and eight steps."""

    def script(rank: Rank) -> None:
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        weight = model.weight.data
        state = reknit.State(model=model, snapshot_every=1)
        for _ in state.loop(range(1)):
            if at_start:
                write(weight, path)
            for _ in state.loop(range(4)):
                weight += 1
            if not at_start:
                write(weight, path)
            for step in state.loop(range(5, 13)):
                if step == crash_at:
                    rank.crash()
                weight += trains_twice
        rank.note(weight.item())

    return script


def resume(job: ForkedJob, write: Write, path: Path, mismatch: str = "stop", **shape: Any) -> Any:
    """Crash twice in the second loop, and check that the file has kept its contents."""
    job.run(script_for(write, path, crash_at=8, **shape))
    original = path.read_bytes()
    job.run(script_for(write, path, crash_at=11, **shape), on_resume_mismatch=mismatch)
    attempt = job.run(script_for(write, path, **shape), on_resume_mismatch=mismatch)
    assert (path.read_bytes() == original) == (mismatch == "stop")
    return attempt


@pytest.mark.parametrize(
    ("write", "at_start"),
    [
        (write_torch, False),
        pytest.param(write_torch, True, marks=pytest.mark.slow),
        pytest.param(write_pickle, False, marks=pytest.mark.slow),
        pytest.param(write_safetensors, False, marks=pytest.mark.slow),
    ],
)
def test_resume_stops_before_it_overwrites_a_model_file(
    job: ForkedJob, tmp_path: Path, write: Write, at_start: bool
) -> None:
    attempt = resume(job, write, tmp_path / "model", at_start=at_start)

    assert attempt.exit_codes == [1]
    assert f"would write {tmp_path / 'model'}" in attempt.output


@pytest.mark.slow
def test_alert_lets_the_resume_write_the_file(job: ForkedJob, tmp_path: Path) -> None:
    attempt = resume(job, write_torch, tmp_path / "model", "alert")
    assert (attempt.notes, verdicts(attempt)) == ([[12.0]], ["inconclusive"])


@pytest.mark.slow
def test_text_between_two_training_loops_is_written_again(job: ForkedJob, tmp_path: Path) -> None:
    assert resume(job, write_text, tmp_path / "status").notes == [[12.0]]


@pytest.mark.slow
def test_model_before_a_validation_loop_is_saved_again(job: ForkedJob, tmp_path: Path) -> None:
    attempt = resume(job, write_pickle, tmp_path / "model", trains_twice=False)

    assert attempt.notes == [[4.0]]
    assert "inconclusive" not in verdicts(attempt)
