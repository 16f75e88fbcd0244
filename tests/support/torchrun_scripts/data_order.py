"""Trains for three epochs. The last rank signals itself once in each step of KILL.

KIND selects the loop. ``hidden`` has a sampler whose order depends on a global variable. ``transformers`` and
``lightning`` use an ordinary dataset. It has 40 samples at first, and NEW_LENGTH samples after the signal.
"""

import os
import random
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import reknit

KIND = os.environ["KIND"]
RANK = int(os.environ["RANK"])
LAST_RANK = int(os.environ["WORLD_SIZE"]) - 1
OUT = Path(os.environ["OUT"])
OUT.mkdir(exist_ok=True)
torch.manual_seed(0)
network = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1))
length = int(os.environ.get("NEW_LENGTH", "40")) if any(OUT.glob("interrupted-*")) else 40
dataset = [{"x": x} for x in torch.randn(length, 4)]
state = reknit.State(snapshot_every=1, step=0)
hidden_generator = random.Random(0)


class HiddenSampler(DistributedSampler):
    def __iter__(self):
        return iter(hidden_generator.sample(range(len(dataset)), len(dataset))[self.rank :: self.num_replicas])


def loss_of(model, x):
    state.step += 1
    marker = OUT / f"interrupted-{state.step}"
    if LAST_RANK > 0:
        dist.barrier()  # All ranks have completed the previous snapshot.
    if RANK == LAST_RANK:
        print(f"STEP {state.step}", flush=True)
        if str(state.step) in os.environ.get("KILL", "").split() and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.Signals[os.environ.get("SIGNAL", "SIGKILL")])
    return (model(x) - x.sum(1, keepdim=True)).square().mean()


def train(model, loader):
    state.model = model
    state.optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for _ in state.loop(range(3)):
        for batch in state.loop(loader):
            state.optimizer.zero_grad()
            loss_of(model, batch["x"]).backward()
            state.optimizer.step()


if KIND == "transformers":
    from transformers import Trainer, TrainingArguments

    import reknit.transformers

    class Regression(Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss_of(model, inputs["x"])

    options = {"use_cpu": True, "save_strategy": "no", "remove_unused_columns": False, "disable_tqdm": True}
    arguments = TrainingArguments(str(OUT), per_device_train_batch_size=4, max_steps=30, **options)
    trainer = Regression(network, arguments, train_dataset=dataset)
    reknit.transformers.attach(trainer, state)
    trainer.train()
elif KIND == "lightning":
    import lightning

    import reknit.lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return loss_of(self.network, batch["x"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    module = Module()
    module.network = network
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=3, barebones=True)
    reknit.lightning.attach(trainer, state)
    trainer.fit(module, DataLoader(dataset, 4, shuffle=True))
else:
    dist.init_process_group("gloo")
    sampler = HiddenSampler(dataset)
    train(nn.parallel.DistributedDataParallel(network), DataLoader(dataset, 2, sampler=sampler, num_workers=1))

if dist.is_initialized():
    dist.barrier()
    dist.destroy_process_group()
