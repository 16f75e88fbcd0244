"""Lightning's Trainer on GPUs, with DDP, fp16, metrics, validation and callbacks that keep tensors on the device."""
import os
import lightning as L
import torch
import torch.nn.functional as F
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from gpu_common import WITH_REKNIT, fault, report, result

class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 4))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)

    def training_step(self, batch, index):
        fault(self.global_step)
        outputs = self.network(batch[0])
        loss = F.cross_entropy(outputs, batch[1])
        self.accuracy(outputs, batch[1])
        self.log_dict({"loss": loss, "accuracy": self.accuracy}, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, index):
        self.log("validation", F.cross_entropy(self.network(batch[0]), batch[1]), sync_dist=True)

    def on_train_end(self):
        metrics = {name: float(value) for name, value in self.trainer.callback_metrics.items()}
        result(self)
        report("RESULT", dict(metrics=metrics, scaler=self.trainer.precision_plugin.state_dict()))

LAYOUT = {"devices": int(os.environ["WORLD_SIZE"])}
if "SHARED_GPU" in os.environ:
    LAYOUT = {"devices": 1, "num_nodes": LAYOUT["devices"]}
L.seed_everything(0)
data = TensorDataset(torch.randn(48, 8), torch.arange(48) % 4)
trainer = L.Trainer(
    accelerator="gpu", **LAYOUT, strategy="ddp", precision="16-mixed", max_epochs=2,
    callbacks=[ModelCheckpoint("out", monitor="validation"), EarlyStopping("validation")],
    logger=False, enable_progress_bar=False, enable_model_summary=False,
)
if WITH_REKNIT:
    import reknit.lightning
    reknit.lightning.attach(trainer, reknit.State(snapshot_every=2))
trainer.fit(Module(), DataLoader(data, 4, shuffle=True, pin_memory=True, num_workers=1), DataLoader(data, 24))
