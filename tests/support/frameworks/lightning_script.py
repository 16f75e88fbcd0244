"""A typical script for the Lightning Trainer: `lightning_script.py DIRECTORY`.

With DIE_DURING_SAVE, the main process dies once while it writes the second checkpoint, and training is slow until its
replacement has joined.
"""

import os
import signal
import sys
import time
from pathlib import Path

import lightning
import torch
import torchmetrics
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

from reknit.lightning import Trainer

directory, epochs, died = sys.argv[1], 12, Path("died")


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(8, 16),
            torch.nn.BatchNorm1d(16),
            torch.nn.ReLU(),
            torch.nn.Dropout(0.1),
            torch.nn.Linear(16, 2),
        )
        self.right = torchmetrics.classification.MulticlassAccuracy(2, average="micro")
        self.history = []
        self._scale = [1.0]

    def get_extra_state(self):
        return {"history": self.history, "scale": self._scale}

    def set_extra_state(self, state):
        self.history, self._scale = state["history"], state["scale"]

    def training_step(self, batch, batch_idx):
        if died.exists() and self.trainer.fit_loop.epoch_loop.ring.size < 2:
            time.sleep(0.75)
        logits = self.layers(batch[0])
        loss = torch.nn.functional.cross_entropy(logits, batch[1])
        self.right(logits, batch[1])
        self.log("loss", loss, on_epoch=True)
        self.log("right", self.right, on_step=False, on_epoch=True)
        return loss * self._scale[0]

    def on_train_batch_end(self, *_):
        self._scale[0] *= 0.999

    def on_save_checkpoint(self, _):
        is_due = "DIE_DURING_SAVE" in os.environ and self.current_epoch == 1 and not died.exists()
        if is_due and self.trainer.is_global_zero:
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_train_epoch_end(self):
        self.history.append({name: float(value) for name, value in self.trainer.callback_metrics.items()})

    def validation_step(self, batch):
        self.log("val_loss", torch.nn.functional.cross_entropy(self.layers(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)]


class Average(Callback):
    def on_fit_start(self, trainer, module):
        self.model = AveragedModel(module.layers, multi_avg_fn=get_ema_multi_avg_fn(0.9))

    def on_train_batch_end(self, trainer, module, *_):
        self.model.update_parameters(module.layers)

    def state_dict(self):
        return {"model": self.model.state_dict()}

    def load_state_dict(self, state):
        self.model.load_state_dict(state["model"])


lightning.seed_everything(0, verbose=False)
x = torch.randn(62, 8)
data = TensorDataset(x, (x.sum(1) > 0).long())
average = Average()
best = ModelCheckpoint(directory, "{epoch}", monitor="val_loss", save_top_k=-1)
trainer = Trainer(
    max_epochs=epochs,
    accumulate_grad_batches=4,
    accelerator="cpu",
    default_root_dir=directory,
    logger=CSVLogger(directory),
    log_every_n_steps=1,
    callbacks=[best, EarlyStopping("val_loss", patience=1000), average],
)
module = Module()
trainer.fit(module, DataLoader(data, batch_size=4, shuffle=True), DataLoader(data, batch_size=16))
print("RESULT finished", flush=True)
if trainer.is_global_zero:
    results = {
        "model": module.layers.state_dict(),
        "average": average.model.state_dict(),
        "history": dict(enumerate(module.history)),
        "best": float(best.best_model_score),
    }
    torch.save(results, f"{directory}/end")
