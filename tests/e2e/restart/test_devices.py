"""Restart mode on GPUs with NCCL, and the same test on CPUs with gloo. ``make test-gpu`` runs both."""

from __future__ import annotations

import pytest
import torch

from support.launcher_comparison import reknit_run, result_line, run, torchrun
from support.launchers import Sandbox

ON_GPUS = [pytest.mark.gpu, pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")]


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=ON_GPUS)])
def test_state_gives_the_weights_of_torchrun_when_a_rank_is_killed(sandbox: Sandbox, device: str) -> None:
    expected = run(sandbox, torchrun(2), "state_on_device", "expected", DEVICE=device)
    actual = run(sandbox, reknit_run(2), "state_on_device", "actual", DEVICE=device, KILL_AT="11")
    assert (sandbox.directory / "killed").exists()
    assert result_line(actual.out) == result_line(expected.out)
    sandbox.assert_no_processes()
