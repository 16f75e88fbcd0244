"""Calls a Lightning Trainer three times, a transformers Trainer twice, and then runs a plain loop.

The second `fit` has nothing to train, and the first `train` stops early. KILL_AT lists points such as `fit-9`.
"""
import os, signal
from pathlib import Path
import lightning.pytorch as pl
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader
import reknit.lightning, reknit.transformers

results = []

def reach(point):
    marker = Path(f"killed-{point}")
    if point in os.environ.get("KILL_AT", "").split() and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

def record(*values):
    results.append((network[1].weight.sum().item(), torch.rand(()).item(), *values))

class Module(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = network

    def training_step(self, x):
        reach(f"fit-{self.global_step}")
        loss = self.network(x).square().mean()
        self.log("error", loss, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.01)

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.network = network

    def forward(self, x):
        return {"loss": self.network(x).square().mean()}

class Control(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        reach(f"train{call}-{state.global_step}")
        control.should_training_stop |= (call, state.global_step) == (0, 7)

pl.seed_everything(0)
data = torch.randn(16, 4)
network = nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 2))
state = reknit.State(snapshot_every=2)

module = Module()
trainer = pl.Trainer(accelerator="cpu", max_epochs=2, logger=False, enable_checkpointing=False, enable_progress_bar=False)
for epochs in (2, 2, 4):
    reknit.lightning.attach(trainer, state)
    trainer.fit_loop.max_epochs = epochs
    trainer.fit(module, DataLoader(data, 4, shuffle=True))
    record(trainer.global_step, float(trainer.callback_metrics.get("error_epoch", 0)))

arguments = transformers.TrainingArguments(
    "output", use_cpu=True, per_device_train_batch_size=4, learning_rate=0.01, save_strategy="no", disable_tqdm=True
)
trainer = transformers.Trainer(Model(), arguments, train_dataset=[{"x": x} for x in data], callbacks=[Control()])
reknit.transformers.attach(trainer, state)
for call in range(2):
    record(*trainer.train()[:2])

state.network, state.optimizer = network, torch.optim.SGD(network.parameters(), 0.01)
for step in state.loop(range(5)):
    network(data).square().mean().backward()
    state.optimizer.step()
    reach(f"loop-{step}")
record()
print("RESULT", results)
