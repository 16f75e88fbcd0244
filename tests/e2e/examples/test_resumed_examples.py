"""After a kill, the examples for a Trainer and for FSDP2 end with the weights of torchrun."""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import huggingface_hub
import pytest
import torch

from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from support.gpu_jobs import GPU_VARIABLES
from support.launcher_comparison import start
from support.training_tools.tool_job import ToolJob, attached

ROOT = Path(__file__).parents[3]
CPU_ONLY = {"CUDA_VISIBLE_DEVICES": ""}


def resumed_step(output: str) -> int:
    steps = set(re.findall(r"resuming after step (\d+) from memory", output))
    assert len(steps) == 1, output
    return int(steps.pop())


def test_finetune_resumes_exactly_with_attach(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    try:
        huggingface_hub.hf_hub_download("distilbert/distilgpt2", "model.safetensors")
    except huggingface_hub.errors.LocalEntryNotFoundError:
        pytest.skip("needs distilgpt2 from the Hugging Face Hub")
    # The jobs share the user's cache of models.
    variables = CPU_ONLY | {"HF_HOME": huggingface_hub.constants.HF_HOME, "HF_HUB_OFFLINE": "0"}
    script = str(ROOT / "examples/finetune.py"), "--output=out", "--steps=5", "--batch-size=1"

    with Sandbox(tmp_path_factory.mktemp("torchrun")) as other:
        reference = ToolJob(other, {}, **variables)
        reference.run([*torchrun(2), *script])

    job = ToolJob(sandbox, {}, **variables)
    job.kill_at(step=5, rank=1)
    output = job.run(attached(2, *script)).shown
    assert resumed_step(output) in {2, 4}  # The kill may interrupt the latest snapshot.
    actual, expected = (hashlib.sha256(each.weights()).hexdigest() for each in (job, reference))
    assert actual == expected, output
    sandbox.assert_no_processes()


@pytest.mark.parametrize(
    ("backend", "variables"),
    [
        pytest.param("gloo on cpu", CPU_ONLY, id="gloo"),
        pytest.param("nccl on cuda", GPU_VARIABLES, id="nccl", marks=pytest.mark.gpu),
    ],
)
def test_fsdp2_resumes_exactly_inside_its_second_epoch(
    sandbox: Sandbox, backend: str, variables: dict[str, str]
) -> None:
    """An epoch has eight steps."""
    text = sandbox.script("text.txt", (ROOT / "LICENSE").read_text()[: 32 * 64 + 1])

    def train(launcher: list[str], output: str, **faults: str) -> str:
        arguments = f"--text={text}", f"--output={output}", "--epochs=2", "--batch-size=2"
        job = start(sandbox, launcher, "example_fsdp2", "", *arguments, **variables, **faults)
        assert job.wait() == 0, job.shown
        assert f"trained with {backend}" in job.shown, job.shown
        return job.shown

    train(torchrun(2), "expected.pt")
    output = train(reknit_run(2, "--snapshot-every=3"), "actual.pt", KILL_AT="14")

    assert resumed_step(output) in {9, 12}  # The kill may interrupt the latest snapshot.
    actual, expected = (
        torch.load(sandbox.directory / name) for name in ("actual.pt", "expected.pt")
    )
    assert expected
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    sandbox.assert_no_processes()
