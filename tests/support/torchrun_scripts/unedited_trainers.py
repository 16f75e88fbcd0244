"""Trains as a tool does that knows nothing of reknit, and writes a hash of the weights.

The argument selects the framework. Rank 0 kills itself once after each step in `KILL_AT`.
"""

import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn

OUT = Path(os.environ["OUT"])
OUT.mkdir(exist_ok=True)
torch.manual_seed(0)
DATA = [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(40, 4)]
LAYERS = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))


def after_step(step):
    marker = OUT / f"killed-{step}"
    is_due = str(step) in os.environ.get("KILL_AT", "").split() and not marker.exists()
    if is_due and os.environ["RANK"] == "0":
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def train_with_transformers():
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = LAYERS

        def forward(self, x, labels):
            return {"loss": nn.functional.mse_loss(self.layers(x), labels)}

    class Faults(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    class ToolTrainer(transformers.Trainer):
        def train(self, *args, **kwargs):
            return super().train(*args, **kwargs)

    args = transformers.TrainingArguments(
        OUT, max_steps=12, per_device_train_batch_size=4, use_cpu=True, disable_tqdm=True
    )
    evaluator = transformers.Trainer(Model(), args, eval_dataset=DATA)
    evaluator.evaluate()
    assert "reknit" not in repr([*vars(evaluator).values(), evaluator.callback_handler.callbacks])

    trainer = ToolTrainer(Model(), args, train_dataset=DATA, callbacks=[Faults()])
    # ATTACH
    train = trainer.train
    trainer.train = lambda: train(None)
    trainer.train()


def train_with_lightning():
    import lightning
    from lightning.pytorch.tuner import Tuner

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = LAYERS
            self.lr = 0.01

        def training_step(self, batch):
            return nn.functional.mse_loss(self.layers(batch["x"]), batch["labels"])

        def on_train_batch_end(self, *_):
            after_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=self.lr)

    options = {"accelerator": "cpu", "default_root_dir": OUT, "enable_progress_bar": False}
    loader = torch.utils.data.DataLoader(DATA, batch_size=4, shuffle=True)
    Tuner(lightning.Trainer(**options)).lr_find(Model(), loader, num_training=4, update_attr=False)

    trainer = lightning.Trainer(max_steps=12, **options)
    # ATTACH
    trainer.fit(Model(), loader)


{"transformers": train_with_transformers, "lightning": train_with_lightning}[sys.argv[1]]()
weights = nn.utils.parameters_to_vector(LAYERS.parameters()).detach().numpy()
(OUT / f"weights-{os.environ['RANK']}").write_text(hashlib.sha256(weights).hexdigest())
