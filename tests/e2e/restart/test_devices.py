"""Restart mode on GPUs with NCCL."""

from __future__ import annotations

import pytest
import torch

from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from support.launcher_comparison import result_line, run, start
from support.restart_jobs import READY

GPUS = torch.cuda.device_count()


@pytest.mark.gpu
def test_stock_ddp_resumes_exactly_from_standbys_when_a_rank_is_killed(sandbox: Sandbox) -> None:
    """The reference is torchrun without `State`.

    From three ranks on, the order of DDP's sums affects the result.
    """
    ranks = 2 if GPUS == 2 else 3
    variables = {"DEVICE": "cuda", "CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
    expected = run(sandbox, torchrun(ranks), "state_on_device", "", WITHOUT_STATE="1", **variables)
    actual = start(sandbox, reknit_run(ranks), "state_on_device", "", KILL_AT="11", **variables)
    actual.until(READY)
    sandbox.open("kill")
    sandbox.open("finish")
    assert actual.wait() == 0, actual.shown
    assert actual.shown.count("START 1 preloaded=True cuda=False") == ranks, actual.shown
    assert "resume verified" in actual.shown
    assert "failed to pin" not in actual.shown
    assert result_line(actual.out) == result_line(expected.out)
    sandbox.assert_no_processes()
