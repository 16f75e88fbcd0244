"""With `--attach`, a published tool resumes exactly with FSDP2."""

from __future__ import annotations

import pytest

from harness.job import torchrun
from harness.sandbox import Sandbox
from support.framework_jobs import require
from support.gpu_jobs import GPU_VARIABLES
from support.training_tools.inputs import trl_settings, write_inputs
from support.training_tools.tool_job import CONFIG, ToolJob, attached

TRL_SFT = ("-m", "trl.scripts.sft", "--config", CONFIG)
# The emulator runs only the kernels of torch itself.
VARIABLES = GPU_VARIABLES | {"USE_HUB_KERNELS": "0", "WITHOUT_TRITON": "1"}
FSDP2 = {
    "use_cpu": False,
    "fsdp": "full_shard",
    "fsdp_config": '{"version": 2}',
    "attn_implementation": "eager",  # The fused kernels are not deterministic.
    "per_device_train_batch_size": 1,
    "gradient_accumulation_steps": 1,
}


@pytest.mark.gpu(shared=False)
def test_trl_with_fsdp2_has_the_same_weights_after_two_kills_and_a_stop(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    require("trl")
    settings = trl_settings(write_inputs(tmp_path_factory.mktemp("inputs"))) | FSDP2
    with Sandbox(tmp_path_factory.mktemp("torchrun")) as other:
        reference = ToolJob(other, settings, **VARIABLES)
        reference.run([*torchrun(2), *TRL_SFT])
    assert list(other.directory.glob("out/checkpoint-*/pytorch_model_fsdp*"))

    job = ToolJob(sandbox, settings, **VARIABLES)
    job.run_with_faults(attached(2, *TRL_SFT))
    assert job.weights() == reference.weights()
