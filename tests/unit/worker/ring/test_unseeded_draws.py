"""Tests that unseeded random numbers are identical within a run and across runs with the same
seed.
"""

from __future__ import annotations

import random

import torch

from reknit.config.child_process_env import Endpoint, WorkerContext
from reknit.worker.process.script_runner import seed_generators


def drawn(run: str, seed: int = -1, first_run: str = "", worker: str = "w") -> tuple[float, float]:
    context = WorkerContext(
        endpoint=Endpoint(url=""),
        job="j",
        run=run,
        node="n",
        worker=worker,
        incarnation=1,
        seed=seed,
        first_run=first_run,
    )
    with torch.random.fork_rng():
        before = random.getstate()
        seed_generators(context)
        found = float(torch.rand(())), random.random()
        random.setstate(before)
    return found


def test_random_numbers_match_within_run_and_differ_between_runs() -> None:
    assert drawn("a") == drawn("a", worker="v") == drawn("b", first_run="a")
    assert drawn("a") != drawn("b")


def test_runs_with_same_seed_have_same_random_numbers() -> None:
    assert drawn("a", seed=7) == drawn("b", seed=7)
    assert drawn("a", seed=7) != drawn("a", seed=8)
    assert drawn("a", seed=0) == drawn("b", seed=0)
