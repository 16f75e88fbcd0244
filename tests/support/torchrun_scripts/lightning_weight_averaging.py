"""Lightning applies StochasticWeightAveraging to a network with batch normalization."""
import os
import lightning as L
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from lightning.pytorch.callbacks import StochasticWeightAveraging
from weight_summary import result

def loader(n, seed, shuffle=False):
    x = torch.randn(n, 16, generator=torch.Generator().manual_seed(seed))
    return DataLoader(TensorDataset(x, x[:, :4].argmax(1)), batch_size=8, shuffle=shuffle)

class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 4))

    def training_step(self, batch, batch_idx):
        loss = F.cross_entropy(self.net(batch[0]), batch[1])
        self.log("train_loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)

OUT = os.environ.get("OUT", "out")
L.seed_everything(0)
model = Classifier()
swa = StochasticWeightAveraging(swa_lrs=0.02, swa_epoch_start=3, annealing_epochs=2, device="cpu")
trainer = L.Trainer(accelerator="cpu", max_epochs=6, callbacks=[swa], default_root_dir=OUT, log_every_n_steps=10,
                    enable_progress_bar=False, strategy="ddp", devices=2)
trainer.fit(model, loader(480, 1, shuffle=True))
if trainer.is_global_zero:
    x, y = loader(400, 2).dataset.tensors
    accuracy = (model.eval().net(x).argmax(1) == y).float().mean()
    print(result(model), f"averaged={int(swa.n_averaged)} accuracy={accuracy:.4f} running_var={model.net[1].running_var.mean():.4f}")
