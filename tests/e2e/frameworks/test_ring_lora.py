"""LoRA in ring mode pays for its frozen base only once."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import load_file

from harness.checkpoints import saved_checkpoints
from harness.job import Job
from harness.sandbox import Sandbox
from support.ring_trainer import Training

ARGUMENTS = {"max_steps": 8, "eval_strategy": "no", "load_best_model_at_end": False}


def run_with_a_join(training: Training, *flags: str) -> str:
    """Kill the main process in step 2, and hold its successor until the replacement is admitted."""
    training.variables["FAULTS"] = "main:forward:2,main:on_step_begin:4:wait"
    job = Job(training.sandbox, "lora")
    command = training.start(2, "--job=lora", *flags)
    training.wait_for_fault(command, 2)
    job.wait_for(lambda: len(job.worlds()) == 3, "the admission of the replacement")
    training.open_gate(1)
    return training.wait(command)


def size_of(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def test_join_and_checkpoints_omit_the_base(sandbox: Sandbox) -> None:
    expected = Training(sandbox, "python", "lora", ARGUMENTS).run_with_python()
    training = Training(sandbox, "ring", "lora", ARGUMENTS)
    root = sandbox.directory / "checkpoints"
    run_with_a_join(training, f"--checkpoint-dir={root}", "--checkpoint-every-steps=2")
    training.assert_equals(expected)

    adapters = load_file(expected.directory / "adapter_model.safetensors")
    adapter_bytes = sum(tensor.nbytes for tensor in adapters.values())
    received = training.events("on_train_begin")[-1]["received"]
    with_moments = 3 * adapter_bytes
    assert adapter_bytes < received <= 1.1 * with_moments + 1e6

    sandbox.call("checkpoints", "export", "--job=lora", "--to=model.safetensors")
    exported = load_file(sandbox.directory / "model.safetensors")
    for name, adapter in adapters.items():
        assert torch.equal(exported[name.replace(".weight", ".default.weight")], adapter)
    base_bytes = 4 * 81_912_576  # The parameters of distilgpt2.
    assert len(saved_checkpoints(root, "lora")) >= 2
    assert base_bytes < size_of(root) <= 1.1 * base_bytes
    print(f"join: {received} of {with_moments}; checkpoints: {size_of(root)} of {base_bytes}")
