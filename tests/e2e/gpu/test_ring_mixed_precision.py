"""In ring mode, a Trainer with mixed precision ends with the results of `python` after a kill."""

from __future__ import annotations

import json
import math
import sys
from typing import Any

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import run_source, script_source
from support.gpu_jobs import GPU_VARIABLES

STEPS = 12
KILL_AFTER = 5
# The scale rises quickly, so that the gradients overflow both before and after the kill.
OVERFLOWING_SCALER = """
trainer.accelerator.scaler.load_state_dict(
    {"scale": 2.0**24, "growth_factor": 2.0**8, "backoff_factor": 2.0**-16, "growth_interval": 2,
     "_growth_tracker": 0}
)
"""


def assert_same_result_after_kill(
    sandbox: Sandbox, source: str, precision: str, **more: Any
) -> list[Any]:
    """Compare a ring whose main process is killed with `python`. Return the ring's log history."""
    source = source.replace("# ATTACH", "torch.use_deterministic_algorithms(True)")
    arguments = json.dumps({precision: True, "logging_steps": 1, **more})
    variables = GPU_VARIABLES | {"ARGUMENTS": arguments}
    # With several visible GPUs, the Trainer would use DataParallel.
    first_gpu = sandbox.env.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
    one_gpu = variables | {"CUDA_VISIBLE_DEVICES": first_gpu}
    run_source(sandbox, [sys.executable], source, "expected", **one_gpu)

    launcher = reknit_run(2, "--ring", "--attach", "--slots=4")
    faults = f"main:on_step_begin:{KILL_AFTER}"
    job = run_source(sandbox, launcher, source, "actual", FAULTS=faults, **variables)
    assert f"is the Trainer's main process after step {KILL_AFTER}" in job.shown, job.shown
    actual, expected = (
        json.loads((sandbox.directory / out / "result.json").read_text())
        for out in ("actual", "expected")
    )
    assert actual.pop("losses") == pytest.approx(expected.pop("losses"), rel=1e-5)
    assert actual == expected, job.shown
    sandbox.assert_no_processes()

    state = sandbox.directory / f"actual/checkpoint-{STEPS}/trainer_state.json"
    return list(json.loads(state.read_text())["log_history"])


@pytest.mark.gpu
def test_fp16_skips_the_same_steps_when_the_main_process_is_killed(sandbox: Sandbox) -> None:
    source = script_source("ring_trainer").replace("# ATTACH", OVERFLOWING_SCALER + "# ATTACH")
    history = assert_same_result_after_kill(sandbox, source, "fp16")
    skipped = [entry["step"] for entry in history if not math.isfinite(entry.get("grad_norm", 0))]
    assert 2 <= len(skipped) <= STEPS // 2, history
    assert skipped[0] <= KILL_AFTER < skipped[-1], history


@pytest.mark.gpu
def test_bf16_has_the_same_weights_when_the_main_process_is_killed(sandbox: Sandbox) -> None:
    """The forked loader process must not read the global tensor."""
    source = script_source("ring_trainer").replace(
        "# ATTACH", "ones = torch.ones(2).cuda()\n# ATTACH"
    )
    assert_same_result_after_kill(sandbox, source, "bf16", dataloader_num_workers=1)
