"""QLoRA survives failures in both modes.

With the feature `avx512`, bitsandbytes repacks its weights in an evaluation, as it does on a CPU
with AVX512-BF16. That damages them, so the references run as on any other CPU.
"""

from __future__ import annotations

import json

import pytest
import torch
from safetensors.torch import load_file

from harness.job import Job, reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import Reference, preloading, require, run_references, script_source
from support.launcher_comparison import run
from support.ring_trainer import Training

FOUR_BITS = {
    "load_in_4bit": True,
    "bnb_4bit_quant_type": "nf4",
    "bnb_4bit_use_double_quant": True,
    "bnb_4bit_compute_dtype": "bfloat16",
    "bnb_4bit_quant_storage": "bfloat16",
}


@pytest.mark.parametrize("settings", [FOUR_BITS, {"load_in_8bit": True}], ids=["4-bit", "8-bit"])
def test_ring_has_the_adapter_of_python_after_a_join_and_the_death_of_all_workers(
    sandbox: Sandbox, settings: dict[str, object]
) -> None:
    require("bitsandbytes")
    arguments = {"optim": "paged_adamw_8bit", "eval_steps": 2, "max_steps": 10}
    quantization = json.dumps(settings)
    expected = Training(sandbox, "python", "quantized", arguments, QUANTIZATION=quantization)
    expected.run_with_python()

    training = Training(sandbox, "ring", "quantized,avx512", arguments, QUANTIZATION=quantization)
    training.variables["FAULTS"] = "main:forward:2,main:on_step_begin:4:wait,all:on_step_begin:9"
    job = Job(sandbox, "qlora")
    command = training.start(2, "--job=qlora", "--checkpoint-every-steps=2")
    training.wait_for_fault(command, 2)
    job.wait_for(lambda: len(job.worlds()) == 3, "the admission of the replacement")
    training.open_gate(1)
    shown = training.wait(command)
    assert len(training.events("fault")) == 3
    # The launcher may warn about a slow checkpoint, which the gate has delayed.
    assert "] reknit: warning" not in shown, shown
    training.assert_equals(expected)

    sandbox.call("checkpoints", "export", "--job=qlora", "--to=model.safetensors")
    exported = load_file(sandbox.directory / "model.safetensors")
    assert any(name.endswith((".absmax", ".SCB")) for name in exported)
    adapters = load_file(expected.directory / "checkpoint-10/adapter_model.safetensors")
    for name, adapter in adapters.items():
        assert torch.equal(exported[name.replace(".weight", ".default.weight")], adapter)


def test_restart_after_an_evaluation_has_the_result_of_torchrun(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    require("bitsandbytes")
    features = "quantized lora eval paged"
    modules = "transformers.trainer,peft"
    reference = Reference(script_source("trainer_features"), 2, {"FEATURES": features})
    directory = run_references(tmp_path_factory.mktemp("torchrun"), modules, {"out": reference})

    variables = {"FEATURES": f"{features} avx512", "ATTACH": "2", "KILLS": "step:7"}
    job = run(
        sandbox, reknit_run(2), "trainer_features", "actual", **variables, **preloading(modules)
    )
    assert "resuming after step 6 from memory" in job.shown, job.shown
    assert "after the restore" not in job.shown, job.shown
    actual = json.loads((sandbox.directory / "actual/result.json").read_text())
    assert actual == json.loads((directory / "out/result.json").read_text())


def test_rank_with_another_base_receives_the_scales_of_the_first_rank(sandbox: Sandbox) -> None:
    require("bitsandbytes")
    job = run(sandbox, reknit_run(2), "quantized_replicas", "actual")
    assert "rank 1 has loaded other quantized weights than rank 0" in job.shown, job.shown
