"""A submodule collects each rank's outputs, and has caches and a metric. Rank 0 is killed at KILL_AT.

The first argument selects the Trainer. With OBJECTS, the outputs cannot be saved.
"""
import os, signal, sys, types
from pathlib import Path
import torch
import torchmetrics
from torch import nn

out = Path(os.environ["OUT"])
out.mkdir(exist_ok=True)
rank = os.environ["RANK"]

class Bank(nn.Linear):
    def __init__(self):
        super().__init__(4, 1)
        self.store, self.masks, self.last = [], {}, None

    def forward(self, x):
        length = int(x.abs().sum() * 10) % 3
        if length not in self.masks:
            self.masks[length] = torch.ones(length)
        self.last = y = super().forward(x)
        self.store.append(types.SimpleNamespace(y=y.detach()) if os.getenv("OBJECTS") else {"y": y.detach()})
        return y.square().mean()

def reach(step):
    marker = out / f"killed-{step}"
    if str(step) in os.getenv("KILL_AT", "").split() and rank == "0" and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
data = [{"x": x} for x in torch.randn(24, 4)]
bank = Bank()
if sys.argv[1] == "lightning":
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.bank, self.metric, self.losses, self.means = bank, torchmetrics.CatMetric(), [], []

        def training_step(self, batch):
            reach(self.global_step)
            self.losses.append(self.bank(batch["x"]))
            self.metric.update(self.losses[-1].detach())
            return self.losses[-1]

        def on_train_epoch_end(self):
            self.means.append(torch.stack(self.losses).mean().item())
            self.losses.clear()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 0.01)

    model = Module()
    trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", devices=2, strategy="ddp", barebones=True)
    trainer.fit(model, torch.utils.data.DataLoader(data, 2))
else:
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.bank, self.means = bank, []

        def forward(self, x):
            reach(trainer.state.global_step)
            return {"loss": self.bank(x)}

    model = Model()
    arguments = transformers.TrainingArguments(
        out, num_train_epochs=2, per_device_train_batch_size=2, use_cpu=True, save_strategy="no", disable_tqdm=True
    )
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    trainer.train()
outputs = [getattr(entry, "__dict__", entry)["y"].tolist() for entry in bank.store]
(out / f"result-{rank}").write_text(repr((outputs, model.means)))
