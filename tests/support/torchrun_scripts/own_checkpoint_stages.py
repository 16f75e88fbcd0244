"""Runs three stages with each Trainer, each from the latest checkpoint. The second stage has nothing to train.

A callback copies the network to a target network at the start of each epoch. KILL_AT lists points such as `fit-9`.
"""
import copy, os, signal
from pathlib import Path
import lightning.pytorch as pl
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader
from transformers.trainer_utils import get_last_checkpoint
import reknit.lightning, reknit.transformers

def reach(point):
    marker = Path(f"killed-{point}")
    if point in os.environ.get("KILL_AT", "").split() and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = nn.Linear(4, 2)

    def forward(self, x):
        return {"loss": (self.network(x) - callback.target(x).detach() - 1).square().mean()}

    def training_step(self, x):
        reach(f"fit-{self.global_step}")
        return self(x)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)

class Target:
    def create(self, *_, **__):
        self.target = copy.deepcopy(module.network)

    def update(self, *_, **__):
        self.target.load_state_dict(module.network.state_dict())

class FitTarget(Target, pl.Callback):
    on_train_start = Target.create
    on_train_epoch_start = Target.update

class TrainTarget(Target, transformers.TrainerCallback):
    on_train_begin = Target.create
    on_epoch_begin = Target.update

    def on_step_end(self, args, state, control, **_):
        reach(f"train-{state.global_step}")

pl.seed_everything(0)
data = torch.randn(16, 4)
output = Path(os.environ["OUT"])
output.mkdir(exist_ok=True)
results = []

for epochs in (2, 2, 4):
    module, callback = Module(), FitTarget()
    files = pl.callbacks.ModelCheckpoint(output / "fit", save_last=True)
    trainer = pl.Trainer(accelerator="cpu", max_epochs=epochs, logger=False, enable_progress_bar=False, callbacks=[callback, files])
    reknit.lightning.attach(trainer, reknit.State(snapshot_every=1))
    trainer.fit(module, DataLoader(data, 4, shuffle=True), ckpt_path="last")
    results.append((trainer.global_step, module.network.weight.sum().item()))

for epochs in (2, 2, 4):
    module, callback = Module(), TrainTarget()
    arguments = transformers.TrainingArguments(
        str(output), num_train_epochs=epochs, use_cpu=True, per_device_train_batch_size=4, learning_rate=0.01,
        save_steps=2, save_total_limit=1, disable_tqdm=True,
    )
    trainer = transformers.Trainer(module, arguments, train_dataset=[{"x": x} for x in data], callbacks=[callback])
    reknit.transformers.attach(trainer, reknit.State(snapshot_every=1))
    steps = trainer.train(get_last_checkpoint(output)).global_step
    results.append((steps, module.network.weight.sum().item()))
print("RESULT", results)
