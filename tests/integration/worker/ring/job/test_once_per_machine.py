"""`ring.once` and the other attributes that a script can use before the first step."""

from __future__ import annotations

import multiprocessing
import random
import uuid
from pathlib import Path

import numpy as np
import pytest
import torch

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.ring.job.process import once
from support.scripts.preparing import prepare


@pytest.fixture
def run_id() -> str:
    """Return a unique run ID.

    The completion markers outlive a test, and pytest can reuse its temporary paths.
    """
    return uuid.uuid4().hex


@pytest.mark.slow
def test_once_passes_to_next_worker_when_first_dies(tmp_path: Path, run_id: str) -> None:
    workers = [
        multiprocessing.get_context("forkserver").Process(
            target=prepare, args=(str(tmp_path), run_id), daemon=True
        )
        for _ in range(4)
    ]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(60.0)
    assert sorted(worker.exitcode or 0 for worker in workers) == [-9, 0, 0, 0]
    assert len(list(tmp_path.glob("began-*"))) == 2
    assert [path.read_text() for path in tmp_path.glob("read-*")] == ["first half, second half"] * 3


def test_once_passes_to_next_worker_when_block_raises(run_id: str) -> None:
    def fails() -> None:
        with once("x", run_id) as mine:
            assert mine
            raise RuntimeError("no space")

    for _ in range(2):
        with pytest.raises(RuntimeError, match="no space"):
            fails()
    with once("x", run_id) as mine, once("y", run_id) as other:
        assert mine
        assert other
    with once("x", run_id) as mine:
        assert not mine


def test_once_restores_random_generators(run_id: str) -> None:
    def draws() -> tuple[float, float, float]:
        return float(torch.rand(())), float(np.random.rand()), random.random()

    def after(name: str) -> tuple[float, float, float]:
        torch.manual_seed(0)
        np.random.seed(0)
        random.seed(0)
        with once(name, run_id) as mine:
            if mine:
                draws()
        return draws()

    assert after("x") == after("x")


def test_is_main_process_and_size_raise_before_first_step() -> None:
    with reknit.join(reknit.State(model=torch.nn.Linear(1, 1))) as ring:
        with pytest.raises(UsageError):
            print(ring.is_main_process)
        with pytest.raises(UsageError):
            print(ring.size)
        for _ in ring.steps([0, 1], micro_batch=1, slots=2):
            assert ring.is_main_process
            break


def test_job_and_run_have_names_without_launcher() -> None:
    with reknit.join() as ring:
        assert ring.job == "solo"
        assert ring.run == ring.run != ""
        for _ in range(2):
            with ring.once("x") as mine:
                assert mine
