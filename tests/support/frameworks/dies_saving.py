"""`dies_saving.py FOLDER`: who writes the second of three checkpoints dies in it. Its top and one part are a script."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

folder = Path(sys.argv[1])
torch.manual_seed(0)
rows = [{"input_ids": one, "labels": one} for one in torch.randint(32, (16, 6))]


def die_once():
    if not (folder / "died").exists():
        (folder / "died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


# transformers
import transformers  # noqa: E402


class Model(transformers.GPT2LMHeadModel):
    def save_pretrained(self, path, *args, **options):
        if path.endswith("-4"):
            die_once()
        if path.endswith("final"):
            time.sleep(1)  # the others are far ahead unless they wait
        super().save_pretrained(path, *args, **options)


config = transformers.GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=1)
said = {"per_device_train_batch_size": 4, "num_train_epochs": 3, "save_strategy": "epoch", "use_cpu": True}
trainer = transformers.Trainer(Model(config), transformers.TrainingArguments(folder, **said), train_dataset=rows)
trainer.train()
trainer.save_model(f"{folder}/final")
assert (folder / "final" / "model.safetensors").exists()

# lightning
import lightning  # noqa: E402


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Embedding(32, 1)

    def training_step(self, batch):
        return self.layer(batch["input_ids"]).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def on_save_checkpoint(self, _):
        if self.trainer.is_global_zero and self.current_epoch == 1:
            die_once()


each = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
lightning.Trainer(max_epochs=3, accelerator="cpu", callbacks=[each]).fit(Module(), DataLoader(rows, batch_size=4))
