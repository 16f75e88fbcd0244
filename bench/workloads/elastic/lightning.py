"""Lightning with DDP, and a gradient accumulation that does not depend on the world size."""

import lightning as L
import torch
from regression import WORLD_SIZE, Regressor, Samples, progress, save_weights
from settings import EPOCHS, GLOBAL_BATCH, MICRO_BATCH
from torch.utils.data import DataLoader

import reknit.lightning  # reknit


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.regressor = Regressor()

    def training_step(self, batch):
        return self.regressor(**batch)["loss"]

    def on_train_epoch_end(self):
        self.trainer.should_stop |= progress.is_finished

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 1e-3)
        scheduler = torch.optim.lr_scheduler.LinearLR(
            optimizer, 1.0, 0.0, self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


L.seed_everything(0, verbose=False)
model = Module()
trainer = L.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=1,
    num_nodes=WORLD_SIZE,
    precision="64-true",
    max_epochs=EPOCHS,
    accumulate_grad_batches=GLOBAL_BATCH // MICRO_BATCH,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
reknit.lightning.attach(trainer)  # reknit
trainer.fit(model, DataLoader(Samples(), MICRO_BATCH, shuffle=True))
save_weights(model.parameters())
