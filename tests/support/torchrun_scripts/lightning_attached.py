"""Lightning scripts that combine many features. Without the lines that end in `reknit`, this is the reference.

`CASE` selects the script. `KILL_AT` lists the points at which a rank is killed, each only once. At the point `STOP_AT`,
the ranks wait for a planned stop.
"""
import collections, importlib, json, os, random, signal
from pathlib import Path
import numpy as np
import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset, WeightedRandomSampler
from torchmetrics import MeanAbsoluteError, MeanMetric, MeanSquaredError, MetricCollection
import reknit.lightning  # reknit
from rank_probes import wait_for_stop_request  # reknit

CASE, RANK, RANKS = os.environ["CASE"], int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
L = importlib.import_module("pytorch_lightning" if CASE == "manual" else "lightning.pytorch")
OUT = Path(os.environ["OUT"]).absolute()
OUT.mkdir(exist_ok=True)
BATCH_SIZE, SAMPLES = 4, 3 * 13 * 4


def record(name, value):
    with open(OUT / f"{name}-{RANK}", "a") as file:
        print(json.dumps(value), file=file)


def is_due(point):
    return point in os.environ.get("KILL_AT", "").split(",") and not (OUT / f"killed-{point}-{RANK}").exists()


def reach(point, *, together=True):
    if is_due(point):
        (OUT / f"killed-{point}-{RANK}").touch()
        if together:
            torch.distributed.barrier()  # All ranks finish their snapshots, so the resumed position is reproducible.
        if RANK == (1 if together else 0):
            os.kill(os.getpid(), signal.SIGKILL)
        signal.pause()
    if point == os.environ.get("STOP_AT"):
        (OUT / f"waiting-{RANK}").touch()
        wait_for_stop_request()  # reknit


def interrupted_save(checkpoint, path, save=importlib.import_module("lightning.fabric.plugins.io.torch_io")._atomic_save):
    save(checkpoint, path)
    if is_due(point := f"save-{trainer.global_step}"):
        os.truncate(path, 100)
        reach(point, together=False)


first_batch = []  # Of this process. A resume would restore an attribute of the callback.


class Faults(L.Callback):
    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if not first_batch:
            first_batch.append(batch_idx)
            record("starts", f"{trainer.current_epoch}:{batch_idx}")
        reach(f"{trainer.current_epoch}:{batch_idx}")

    def on_validation_batch_end(self, trainer, *_):
        if not trainer.sanity_checking:
            reach(f"validation-{trainer.global_step}")

    def on_train_epoch_end(self, trainer, module):
        record("loaded", "epoch end")
        reach(f"{trainer.current_epoch}:end")

    def on_fit_start(self, trainer, module):
        record("loaded", "attempt")

    def on_train_end(self, trainer, module):
        reach("end")


class Average(L.Callback):
    """Keeps its state in the checkpoint hooks."""
    average = torch.zeros(())

    def on_train_batch_end(self, trainer, module, outputs, *_):
        self.average = 0.9 * self.average + 0.1 * outputs["loss"]

    def on_save_checkpoint(self, trainer, module, checkpoint):
        checkpoint["average"] = self.average

    def on_load_checkpoint(self, trainer, module, checkpoint):
        self.average = checkpoint["average"]


Batch = collections.namedtuple("Batch", "inputs targets indices")


def sample(index, augment):
    x = torch.randn(16, generator=torch.Generator().manual_seed(index))
    if augment:
        x = x + 0.1 * (torch.randn(16) + random.random() + np.random.rand())
    return Batch(x, x[:4].sin() * (1 if index < 1000 else -0.1), index)  # The validation loss soon stops improving.


class Samples(Dataset):
    def __init__(self, indices, augment=False):
        self.indices, self.augment = indices, augment

    def __len__(self):
        return len(self.indices)

    def __getitem__(self, index):
        if self.augment:
            record("loaded", index)
        return sample(self.indices[index], self.augment)


class Stream(IterableDataset):
    """A dataset without a length, from which Lightning fetches one batch ahead."""
    epoch = 0

    def __iter__(self):
        indices = list(range(RANK, SAMPLES, RANKS))
        random.Random(self.epoch).shuffle(indices)
        return (sample(index, augment=False) for index in indices)


class Data(L.LightningDataModule):
    def train_dataloader(self):
        if CASE == "ddp":
            return DataLoader(Samples(range(SAMPLES), augment=True), BATCH_SIZE, shuffle=True, num_workers=2)
        if CASE == "fsdp":
            return DataLoader(Stream(), BATCH_SIZE)
        if CASE == "manual":  # The sampler draws from the global generator when the first batch is requested.
            return DataLoader(Samples(range(SAMPLES), augment=True), BATCH_SIZE, sampler=WeightedRandomSampler(range(1, SAMPLES + 1), SAMPLES))
        return DataLoader(Samples(range(144)), BATCH_SIZE, shuffle=True)

    def val_dataloader(self):
        workers = dict(num_workers=1, persistent_workers=True) if CASE == "ddp" else {}
        return DataLoader(Samples(range(1000, 1024)), BATCH_SIZE, **workers)


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        noise = [] if CASE == "resize" else [nn.BatchNorm1d(37), nn.Dropout(0.2)]
        self.net = nn.Sequential(nn.Linear(16, 37), nn.Sequential(*noise), nn.GELU(), nn.Linear(37, 37), nn.GELU(), nn.Linear(37, 4))
        self.mean_loss = MeanMetric()
        self.errors = MetricCollection({"mse": MeanSquaredError(), "rmse": MeanSquaredError(squared=False), "mae": MeanAbsoluteError()})
        self.automatic_optimization, self.seen, self.scale = CASE != "manual", 0, 1

    def on_save_checkpoint(self, checkpoint):
        checkpoint["seen"] = self.seen

    def on_load_checkpoint(self, checkpoint):
        self.seen = checkpoint["seen"]

    def on_train_batch_start(self, batch, batch_idx):
        if CASE == "fsdp":  # The forward pass leaves the parameters of this unregistered module gathered.
            with torch.no_grad():
                self.teachers[0].reshard()
                self.teachers[0][0].weight.mul_(0.9)
                batch.targets.add_(self.teachers[0](batch.inputs))

    def configure_model(self):
        if CASE == "fsdp" and not isinstance(self.net, FSDPModule):
            self.teachers = [fully_shard(nn.Sequential(nn.Linear(16, 4)), mesh=self.device_mesh["data_parallel"])]
            for module in (self.net[0], self.net[3], self.net):
                fully_shard(module, mesh=self.device_mesh["data_parallel"])

    def on_fit_start(self):
        torch.manual_seed(100 + self.global_rank)

    def on_train_start(self):
        self.offset = 0 if CASE == "resize" else torch.rand(()).item()

    def on_train_epoch_start(self):
        assert type(self.trainer.train_dataloader) is DataLoader
        self.trainer.train_dataloader.dataset.epoch = self.current_epoch
        if CASE != "resize":
            self.scale = self.offset + torch.rand(()).item()  # This must be repeated after a restart.
        with torch.no_grad():
            self.net[0].weight.mul_(0.9)  # These two must not be repeated.
        self.seen = 0

    def loss(self, batch):
        outputs = self.net(batch.inputs)
        if self.training:
            self.errors.update(outputs.detach(), batch.targets)
        return (self.scale + self.seen / 10) * nn.functional.mse_loss(outputs, batch.targets)

    def training_step(self, batch, batch_idx):
        record("samples", [self.global_step, batch.indices.tolist()])
        loss = self.loss(batch)
        self.seen += CASE != "resize"
        # The large value at the start of an epoch makes a plateau decision depend on the complete average.
        logged = loss.detach() + 100 * (batch_idx == 0) * (self.current_epoch == 1)
        self.log("train_loss", logged, on_step=True, on_epoch=True, sync_dist=True)
        if batch_idx < 2:
            self.log("early_maximum", logged, on_step=False, on_epoch=True, reduce_fx="max", sync_dist=True)
        self.mean_loss.update(logged)
        self.log("mean_loss", self.mean_loss, on_step=False, on_epoch=True)
        self.log_dict(self.errors, on_step=False, on_epoch=True)
        if self.automatic_optimization:
            return loss
        self.manual_backward(loss)
        if batch_idx % 3 == 2:  # The gradients are carried across batches and epochs.
            self.optimizers().step()
            self.optimizers().zero_grad()
            self.lr_schedulers().step()
        return loss.detach()

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def on_train_epoch_end(self):
        record("metrics", [self.current_epoch, {name: value.item() for name, value in self.trainer.callback_metrics.items()}])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 1e-2)
        # This property makes Lightning open the loader before the optimizer exists.
        steps = self.trainer.estimated_stepping_batches if CASE == "ddp" else 30
        schedulers = [{"scheduler": lr_scheduler.CosineAnnealingLR(optimizer, steps), "interval": "step"}]
        for monitor in {"ddp": ["train_loss_epoch", "val_loss"], "fsdp": ["mean_loss"]}.get(CASE, []):
            schedulers.append({"scheduler": lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0), "monitor": monitor})
        return [optimizer], schedulers


L.seed_everything(1, workers=True, verbose=False)
model, average, checkpoint = Model(), Average(), L.callbacks.ModelCheckpoint
options = dict(strategy="ddp", max_epochs=3, enable_progress_bar=False, limit_val_batches=0, logger=False)
if CASE == "ddp":
    importlib.import_module("lightning.fabric.plugins.io.torch_io")._atomic_save = interrupted_save
    # The two best files have one name, so `-v1` is also a correct part of the reference.
    callbacks = [checkpoint(monitor="val_loss", save_top_k=2, filename="best", save_last=True), checkpoint(every_n_train_steps=5, save_top_k=-1),
                 L.callbacks.EarlyStopping("val_loss", patience=5)]
    options |= dict(max_epochs=9, accumulate_grad_batches=2, val_check_interval=6, limit_val_batches=None, num_sanity_val_steps=0,
                    logger=L.loggers.CSVLogger(OUT), gradient_clip_val=0.5, enable_progress_bar=True)
elif CASE == "fsdp":
    callbacks = [checkpoint(OUT / "checkpoints", save_top_k=-1)]
    options |= dict(strategy=L.strategies.ModelParallelStrategy(data_parallel_size=RANKS, tensor_parallel_size=1), max_epochs=None,
                    max_steps=18, accumulate_grad_batches=2, limit_val_batches=None)
elif CASE == "manual":
    callbacks = [checkpoint(OUT / "checkpoints")]
    options |= dict(reload_dataloaders_every_n_epochs=1, limit_train_batches=11, precision="bf16-mixed")
else:
    callbacks = [checkpoint(OUT / "checkpoints")]
    options |= dict(accumulate_grad_batches=int(os.environ.get("ACCUMULATION", 6 // RANKS)))
trainer = L.Trainer(accelerator="cpu", devices=RANKS, callbacks=[Faults(), average, *callbacks], enable_model_summary=False, **options)
path = None
path = reknit.lightning.attach(trainer, reknit.State(snapshot_every=1))  # reknit
trainer.fit(model, datamodule=Data(), ckpt_path=path)

assert isinstance(model.net, FSDPModule) == hasattr(model.net[0].weight, "to_local") == (CASE == "fsdp")
trainer.strategy.barrier()  # Rank 0 may still be deleting an old checkpoint.
files = sorted(OUT.rglob("*.ckpt*"))
record("result", {
    "weights": {name: getattr(value, "to_local", lambda: value)().flatten().tolist() for name, value in model.state_dict().items()},
    "step": trainer.global_step,
    "lr": trainer.optimizers[0].param_groups[0]["lr"],
    "average": average.average.item(),
    "metrics": {name: value.item() for name, value in trainer.callback_metrics.items()},
    "loops": trainer.fit_loop.state_dict(),
    "best": os.path.relpath(callbacks[0].best_model_path, OUT),
    "scores": sorted(score.item() for score in callbacks[0].best_k_models.values()),
    "files": {os.path.relpath(file, OUT): torch.load(file / "meta.pt" if file.is_dir() else file, weights_only=False)["global_step"] for file in files},
})
trainer.strategy.barrier()
