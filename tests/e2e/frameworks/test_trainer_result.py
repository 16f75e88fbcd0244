"""The summary and the export do not present a Trainer's last weights as its result."""

from __future__ import annotations

import pytest
import torch
from safetensors.torch import load_file

from harness.sandbox import WITH_TORCH, Sandbox

# The evaluation gets worse from the first step on, so the Trainer stops early in step 3.
SCRIPT = """
import torch
from transformers import EarlyStoppingCallback, Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}

def samples(label):
    return [{"x": torch.ones(1), "labels": torch.tensor([label])}] * 16

arguments = TrainingArguments(
    "out", max_steps=8, per_device_train_batch_size=2, learning_rate=0.1, use_cpu=True,
    eval_strategy="steps", eval_steps=1, save_steps=1, load_best_model_at_end=True, report_to=[],
)
trainer = Trainer(
    Model(1, 1), arguments, train_dataset=samples(9.0), eval_dataset=samples(-9.0),
    callbacks=[EarlyStoppingCallback(2)],
)
trainer.train()
trainer.save_model()
"""


@pytest.mark.parametrize("flags", [[], ["--ring"]], ids=["restart", "ring"])
def test_result_is_named_after_an_early_stop(sandbox: Sandbox, flags: list[str]) -> None:
    sandbox.script("train.py", SCRIPT)
    command = "run", "--job=j", "--node=n", "--attach", *flags, "train.py"
    shown = sandbox.call(*command, variables=WITH_TORCH).shown
    assert f"output_dir is {sandbox.directory / 'out'} on node n" in shown
    assert "loaded its best model from out/checkpoint-1" in shown
    assert "checkpoints export" not in shown
    assert sandbox.json("status")["progress"]["steps"] == 8

    shown = sandbox.call("checkpoints", "export", "--job=j", "--to=last.safetensors").shown
    assert "at step 3" in shown
    assert "that model is in out/checkpoint-1" in shown
    expected = load_file(sandbox.directory / "out/checkpoint-3/model.safetensors")
    exported = load_file(sandbox.directory / "last.safetensors")
    torch.testing.assert_close(exported, expected, rtol=0, atol=0)
