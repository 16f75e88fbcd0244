"""LightningCLI with a fixed log directory, an optimized parameter outside the module, and a callback with a module."""
import copy, csv, json, os
from pathlib import Path
import lightning as L
import torch
from lightning.pytorch.callbacks import LearningRateMonitor, ModelCheckpoint
from lightning.pytorch.cli import LightningCLI
from torch import nn
from fault_injection import kill_once_at
import reknit.lightning  # reknit

OUT = Path(os.environ["OUT"])
scale = nn.Parameter(torch.ones(()))

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.1), nn.Linear(8, 1))

    def training_step(self, batch):
        kill_once_at(self.global_step + 1)
        loss = (scale * self.net(batch) - batch[:, :1]).square().mean()
        self.log("loss", loss)
        return loss

    def train_dataloader(self):
        data = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
        return torch.utils.data.DataLoader(data, 4, shuffle=True, num_workers=int(os.environ.get("WORKERS", 0)))

    def configure_optimizers(self):
        return torch.optim.Adam([*self.parameters(), scale], 0.01)

class Average(L.Callback):
    def on_train_start(self, trainer, module):
        self.net = copy.deepcopy(module.net)

    def on_train_batch_end(self, trainer, module, *_):
        for mean, parameter in zip(self.net.parameters(), module.parameters()):
            mean.data.lerp_(parameter.data, 0.1)

class CLI(LightningCLI):
    def before_fit(self):
        self.trainer.logger.log_hyperparams({"name": "test"})  # This deletes the existing metrics.csv.
        reknit.lightning.attach(self.trainer, reknit.State(snapshot_every=3))  # reknit

average = Average()
logger = {"class_path": "lightning.pytorch.loggers.CSVLogger", "init_args": {"save_dir": str(OUT), "name": "", "version": "fixed"}}
cli = CLI(Model, seed_everything_default=0, trainer_defaults=dict(
    strategy="ddp", accelerator="cpu", devices=2, max_epochs=3, log_every_n_steps=1, logger=logger, enable_progress_bar=False,
    enable_model_summary=False, callbacks=[average, LearningRateMonitor(), ModelCheckpoint(save_last=True, save_top_k=-1)],
))
if cli.trainer.is_global_zero:
    (OUT / "result.json").write_text(json.dumps({
        "weights": [parameter.tolist() for parameter in (scale, *cli.model.parameters(), *average.net.parameters())],
        "rows": list(csv.DictReader((OUT / "fixed/metrics.csv").read_text().splitlines())),
        "files": sorted(path.name for path in OUT.glob("fixed/**/*")),
    }))
cli.trainer.strategy.barrier()
torch.distributed.destroy_process_group()
