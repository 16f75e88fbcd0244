"""The Lightning recipe of docs/how-to/frameworks.md. With KILL_AT, rank 0 dies while it saves that step."""
import os, shutil, signal
import lightning as L
import torch
import torch.nn.functional as F
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import TorchCheckpointIO
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

class AtomicCheckpointIO(TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        super().save_checkpoint(checkpoint, f"{path}.partial", storage_options)
        os.replace(f"{path}.partial", path)

class Regressor(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))

    def on_train_start(self):
        self.print(f"RESUMED at step {self.global_step}", flush=True)

    def training_step(self, batch, batch_idx):
        return F.mse_loss(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)

def interrupted_move(source, target, move=shutil.move):
    """Lightning moves each checkpoint from the temporary directory. Between file systems, that move is a copy."""
    move(source, target)
    if "last" in target and trainer.global_step == int(os.environ["KILL_AT"]):
        os.truncate(target, 100)
        os.kill(os.getpid(), signal.SIGKILL)

if "KILL_AT" in os.environ and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    shutil.move = interrupted_move

OUT = os.environ["OUT"]
L.seed_everything(0)
model, loader = Regressor(), DataLoader(TensorDataset(torch.randn(128, 16), torch.randn(128, 4)), 8, shuffle=True)
checkpoints = ModelCheckpoint(f"{OUT}-checkpoints", save_last=True, enable_version_counter=False)
trainer = L.Trainer(accelerator="cpu", strategy="ddp", devices=2, max_epochs=4, logger=False, enable_progress_bar=False,
                    callbacks=[checkpoints], plugins=[AtomicCheckpointIO()])
trainer.fit(model, loader, ckpt_path="last")
os.makedirs(OUT, exist_ok=True)
torch.save(model.state_dict(), f"{OUT}/weights-{trainer.global_rank}.pt")
