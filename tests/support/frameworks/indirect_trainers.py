"""Creates Trainers without importing them by name, and prints the outcome of training with each."""

import importlib

import torch
from torch.utils.data import DataLoader


def by_name(path):
    """Look up a class as Hydra and LightningCLI do."""
    module, _, name = path.rpartition(".")
    return getattr(importlib.import_module(module), name)


def report(name, train):
    try:
        print(f"{name}: {train()}")
    except Exception as error:  # noqa: BLE001
        print(f"{name}: {type(error).__name__}")


def fit(package):
    class Module(by_name(f"{package}.LightningModule")):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)

        def training_step(self, batch):
            return self.layer(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    trainer = by_name(f"{package}.trainer.Trainer")(max_epochs=1, accelerator="cpu", barebones=True)
    trainer.fit(Module(), DataLoader(torch.ones(4, 2)))
    return f"{trainer.global_step} steps in a ring of {trainer.fit_loop.epoch_loop.ring.size}"


def train():
    class Own(by_name("transformers.trainer_seq2seq.Seq2SeqTrainer")):
        calls = 0

        def train(self):
            self.calls += 1
            try:
                return super().train(resume_from_checkpoint=True)
            except ValueError:
                return super().train()

        def compute_loss(self, model, inputs, **_):
            return model(inputs["input"]).sum()

    args = by_name("transformers.Seq2SeqTrainingArguments")("out", max_steps=2, save_strategy="no", use_cpu=True)
    trainer = Own(torch.nn.Linear(2, 1), args, train_dataset=[{"input": torch.ones(2)}] * 16)
    trainer.train()
    return f"{trainer.calls} call, {trainer.state.global_step} steps in a ring of {trainer.ring.size}"


def own_loop():
    class Own(by_name("transformers.Trainer")):
        def _inner_training_loop(self, **_):
            self.create_optimizer().step()

    Own(torch.nn.Linear(2, 1), by_name("transformers.TrainingArguments")("out", use_cpu=True)).train()


report("older name", lambda: fit("pytorch_lightning"))
report("fabric", lambda: by_name("lightning.Fabric")(accelerator="cpu").backward(torch.ones(())))
report("accelerate", lambda: by_name("accelerate.Accelerator")(cpu=True).backward(torch.ones(())))
report("lightning", lambda: fit("lightning.pytorch"))
report("transformers", train)
report("own loop", own_loop)
