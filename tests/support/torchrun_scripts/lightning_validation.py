"""Lightning validates and saves a checkpoint four times per epoch."""
import os
import lightning as L
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from lightning.pytorch.callbacks import ModelCheckpoint
from weight_summary import result

def loader(n, seed, shuffle=False):
    x = torch.randn(n, 16, generator=torch.Generator().manual_seed(seed))
    return DataLoader(TensorDataset(x, x[:, :4].argmax(1)), batch_size=8, shuffle=shuffle)

class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
        self.batches = 0

    def training_step(self, batch, batch_idx):
        loss = F.cross_entropy(self.net(batch[0]), batch[1])
        self.log("train_loss", loss)
        return loss

    def on_validation_epoch_start(self):
        self.batches = 0

    def validation_step(self, batch, batch_idx):
        self.batches += 1
        self.log("val_loss", F.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_validation_epoch_end(self):
        self.print(f"VALIDATED step={self.global_step} batches={self.batches} of {self.trainer.num_val_batches}")

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)

OUT = os.environ.get("OUT", "out")
L.seed_everything(0)
model = Classifier()
checkpoints = ModelCheckpoint(OUT, filename="{step}", monitor="val_loss", save_top_k=2, save_last=True)
trainer = L.Trainer(accelerator="cpu", max_epochs=3, val_check_interval=0.25, num_sanity_val_steps=0, callbacks=[checkpoints],
                    default_root_dir=OUT, log_every_n_steps=10, enable_progress_bar=False, strategy="ddp", devices=2)
trainer.fit(model, loader(192, 1, shuffle=True), loader(32, 2))
if trainer.is_global_zero:
    files = ",".join(sorted(name for name in os.listdir(OUT) if name.endswith(".ckpt")))
    print(result(model), f"steps={trainer.global_step} best={checkpoints.best_model_score:.6f} files={files}")
