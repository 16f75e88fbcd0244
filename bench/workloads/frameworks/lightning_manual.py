"""Lightning with DDP and manual optimization: a GAN with two optimizers, dropout and shuffling."""

import os

import lightning as L
import torch
from faults import finish, step_done
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader, TensorDataset

import reknit.lightning  # reknit

STEPS_PER_EPOCH, BATCH_SIZE, RANKS = 8, 4, int(os.environ["WORLD_SIZE"])


def network(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, 37), nn.GELU(), nn.Dropout(0.1), nn.Linear(37, outputs))


class Gan(L.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.critic = network(16, 4), network(4, 1)

    def fake(self) -> torch.Tensor:
        return self.generator(torch.randn(BATCH_SIZE, 16))

    def generator_loss(self, _real: torch.Tensor) -> torch.Tensor:
        return softplus(-self.critic(self.fake())).mean()

    def critic_loss(self, real: torch.Tensor) -> torch.Tensor:
        return (softplus(self.critic(self.fake().detach())) + softplus(-self.critic(real))).mean()

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        losses = self.generator_loss, self.critic_loss
        for optimizer, scheduler, loss in zip(
            self.optimizers(), self.lr_schedulers(), losses, strict=True
        ):
            self.toggle_optimizer(optimizer)
            self.manual_backward(loss(batch[0]))
            optimizer.step()
            optimizer.zero_grad()
            self.untoggle_optimizer(optimizer)
            scheduler.step()
        step_done(self.current_epoch * STEPS_PER_EPOCH + batch_idx + 1)

    def configure_optimizers(self) -> tuple[list, list]:
        optimizers = [
            torch.optim.Adam(part.parameters(), 1e-3) for part in (self.generator, self.critic)
        ]
        return optimizers, [
            torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97) for optimizer in optimizers
        ]


L.seed_everything(0, verbose=False)
model = Gan()
loader = DataLoader(
    TensorDataset(torch.randn(STEPS_PER_EPOCH * BATCH_SIZE * RANKS, 4).sin()),
    BATCH_SIZE,
    shuffle=True,
)
trainer = L.Trainer(
    accelerator="cpu",
    devices=RANKS,
    strategy="ddp_find_unused_parameters_true",
    max_epochs=3,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
reknit.lightning.attach(trainer)  # reknit
trainer.fit(model, loader)
finish(model.state_dict().values())
