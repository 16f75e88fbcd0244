"""Runs the Trainer of transformers (steps 1 to 8) and then that of Lightning (steps 9 to 16), with accumulation."""
import lightning as L
import torch
from torch import nn
from transformers import Trainer, TrainingArguments, set_seed
from numerical_common import corrupt, option, result

if not option("plain"):
    import reknit.lightning
    import reknit.transformers

class Model(nn.Linear):
    def forward(self, inputs):
        return {"loss": corrupt(super().forward(inputs).square().mean(), first.state.global_step + 1)}

class Module(L.LightningModule):
    def __init__(self, network):
        super().__init__()
        self.weight = nn.Parameter(network.weight.detach().clone())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)

    def training_step(self, batch, index):
        return corrupt((batch["inputs"] @ self.weight.T).square().mean(), self.global_step + 9)

arguments = TrainingArguments(
    "out", max_steps=8, per_device_train_batch_size=2, gradient_accumulation_steps=2, learning_rate=0.01,
    save_strategy="no", disable_tqdm=True, report_to=[], use_cpu=True, ddp_backend="gloo",
)
set_seed(0)
data = [{"inputs": row} for row in torch.randn(64, 8)]
first = Trainer(Model(8, 2), arguments, train_dataset=data)
if not option("plain"):
    reknit.transformers.attach(first, reknit.State(snapshot_every=3))
first.train()

module = Module(first.model)
second = L.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, accumulate_grad_batches=2, logger=False,
    enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
)
if not option("plain"):
    reknit.lightning.attach(second, reknit.State(snapshot_every=3))
second.fit(module, torch.utils.data.DataLoader(data, 2))
result(module)
torch.distributed.barrier()
