"""A transformers script that opts in to ring mode. If KILL is set, one worker kills itself during step 5."""

import os
import signal
import sys
from pathlib import Path

from torch import nn
from transformers import TrainingArguments
from workload import build, digest

from reknit.transformers import Trainer


class Regression(nn.Module):
    def __init__(self, layers):
        super().__init__()
        self.layers = layers

    def forward(self, inputs, labels):
        if "KILL" in os.environ and trainer.state.global_step == 5 and claim_kill():
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": nn.functional.mse_loss(self.layers(inputs), labels)}


def claim_kill():
    """Return True in the first process that calls this function."""
    try:
        Path("killed").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


data, layers, _ = build()
arguments = TrainingArguments(
    sys.argv[1],
    num_train_epochs=1,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=4,
    learning_rate=1e-2,
    save_strategy="no",
    report_to="none",
    use_cpu=True,
)
samples = [{"inputs": inputs, "labels": labels} for inputs, labels in data]
trainer = Trainer(model=Regression(layers), args=arguments, train_dataset=samples)
trainer.train()
if trainer.is_world_process_zero():
    Path(f"{sys.argv[1]}.digest").write_text(digest(layers.state_dict()))
