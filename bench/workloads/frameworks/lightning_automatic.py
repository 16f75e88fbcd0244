"""Lightning with DDP, automatic optimization, gradient accumulation, dropout and shuffling.

`WIDTH`, `STEPS_PER_EPOCH`, `EPOCHS`, `WORKERS` and `SAMPLE_SECONDS` scale the script.
"""

import os
import time

import lightning as L
import torch
from faults import finish, step_done
from torch import nn
from torch.utils.data import DataLoader, Dataset

import reknit.lightning  # reknit

WIDTH = int(os.environ.get("WIDTH", "64"))
STEPS_PER_EPOCH = int(os.environ.get("STEPS_PER_EPOCH", "8"))
EPOCHS = int(os.environ.get("EPOCHS", "3"))
WORKERS = int(os.environ.get("WORKERS", "0"))
SAMPLE_SECONDS = float(os.environ.get("SAMPLE_SECONDS", "0"))
BATCH_SIZE, ACCUMULATION, RANKS = 4, 2, int(os.environ["WORLD_SIZE"])


class Samples(Dataset):
    def __init__(self) -> None:
        self.inputs = torch.randn(STEPS_PER_EPOCH * ACCUMULATION * BATCH_SIZE * RANKS, 16)

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        if SAMPLE_SECONDS:
            time.sleep(SAMPLE_SECONDS)
        return self.inputs[index], self.inputs[index, :4].sin()


class Regressor(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(
            nn.Linear(16, WIDTH),
            nn.GELU(),
            nn.Dropout(0.1),
            nn.Linear(WIDTH, WIDTH),
            nn.GELU(),
            nn.Linear(WIDTH, 4),
        )

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        loss = nn.functional.mse_loss(self.net(batch[0]), batch[1])
        self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def on_train_batch_end(self, _outputs: object, _batch: object, batch_idx: int) -> None:
        if (batch_idx + 1) % ACCUMULATION == 0:
            step_done(self.global_step)

    def configure_optimizers(self) -> tuple[list, list]:
        optimizer = torch.optim.AdamW(self.parameters(), 1e-3)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * STEPS_PER_EPOCH)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


L.seed_everything(0, verbose=False)
model = Regressor()
loader = DataLoader(Samples(), BATCH_SIZE, shuffle=True, num_workers=WORKERS)
trainer = L.Trainer(
    accelerator="cpu",
    devices=RANKS,
    strategy="ddp",
    max_epochs=EPOCHS,
    accumulate_grad_batches=ACCUMULATION,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
reknit.lightning.attach(trainer)  # reknit
trainer.fit(model, loader)
finish([*model.state_dict().values(), trainer.callback_metrics["loss"]])
