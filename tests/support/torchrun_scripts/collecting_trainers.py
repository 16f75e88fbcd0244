"""A submodule collects each rank's outputs, and has caches and a metric. Rank 0 is killed at KILL_AT.

A callback keeps an average, draws each epoch's rows, and schedules a sampler and a collator that has a generator.
The first argument selects the Trainer. With OBJECTS, the outputs cannot be saved.
"""
import os, random, signal, sys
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
        self.store.append(torch.distributions.Normal(y.detach(), 1) if os.getenv("OBJECTS") else {"y": y.detach()})
        return y.square().mean()

def reach(step):
    marker = out / f"killed-{step}"
    if str(step) in os.getenv("KILL_AT", "").split() and rank == "0" and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
pool = torch.randn(48, 4)
bank = Bank()

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.rows, self.cache = list(range(24)), {}

    def __len__(self):
        return 24

    def __getitem__(self, index):
        row = self.rows[index]
        return self.cache.setdefault(row, {"x": pool[row]})

class Mixing(torch.utils.data.Sampler):
    share = 0.0

    def __len__(self):
        return 24

    def __iter__(self):
        generator = random.Random(0)
        for index in range(24):
            yield generator.randrange(24) if generator.random() < self.share else index

class Noise:
    scale = 0.0

    def __init__(self):
        self.random = None

    def __call__(self, rows):
        self.random = self.random or random.Random(rank)
        return {"x": torch.stack([row["x"] for row in rows]) + self.scale * self.random.random()}

class Hooks:
    epochs = 0

    def start(self):
        self.average = {"weight": bank.weight.detach().clone()}

    def start_epoch(self):
        self.epochs += 1
        data.rows = random.Random(self.epochs).sample(range(48), 24)

    def end_step(self):
        self.average["weight"].data.lerp_(bank.weight.data, 0.1)
        noise.scale += 0.1
        sampler.share += 0.1

data, noise, sampler = Rows(), Noise(), Mixing()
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

    class Callback(Hooks, lightning.Callback):
        def on_train_start(self, *_): self.start()
        def on_train_epoch_start(self, *_): self.start_epoch()
        def on_train_batch_end(self, *_): self.end_step()

    model, callback = Module(), Callback()
    trainer = lightning.Trainer(max_epochs=2, accelerator="cpu", devices=2, strategy="ddp", barebones=True, callbacks=callback)
    trainer.fit(model, torch.utils.data.DataLoader(data, 2, collate_fn=noise))
else:
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.bank, self.means = bank, []

        def forward(self, x):
            reach(trainer.state.global_step)
            return {"loss": self.bank(x)}

    class Callback(Hooks, transformers.TrainerCallback):
        def on_train_begin(self, *_, **__): self.start()
        def on_epoch_begin(self, *_, **__): self.start_epoch()
        def on_step_end(self, *_, **__): self.end_step()

    model, callback = Model(), Callback()
    arguments = transformers.TrainingArguments(
        out, num_train_epochs=2, per_device_train_batch_size=2, use_cpu=True, save_strategy="no", disable_tqdm=True
    )
    class Trainer(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return sampler

    trainer = Trainer(model, arguments, data_collator=noise, train_dataset=data, callbacks=[callback])
    trainer.train()
outputs = [entry["y"].tolist() for entry in bank.store if isinstance(entry, dict)]
(out / f"result-{rank}").write_text(repr((outputs, model.means, callback.epochs, callback.average["weight"].tolist())))
