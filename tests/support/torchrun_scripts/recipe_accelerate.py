"""The Accelerate recipe of docs/how-to/frameworks.md, with shuffling, dropout and gradient accumulation."""
import os
import torch
import torch.nn.functional as F
from accelerate import Accelerator, DataLoaderConfiguration
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import reknit
from fault_injection import kill_if_requested

config = DataLoaderConfiguration(use_seedable_sampler=bool(os.environ.get("SEEDABLE")))
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3, dataloader_config=config)
torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(128, 16), torch.randn(128, 4)), 8, shuffle=True)
model = nn.Sequential(nn.Linear(16, 32), nn.Dropout(0.2), nn.Tanh(), nn.Linear(32, 4))
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)

model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler, accumulated=0, snapshot_every=1)
for epoch in state.loop(range(3)):
    loader.set_epoch(epoch)
    for x, y in state.loop(loader):
        accelerator.step = state.accumulated
        with accelerator.accumulate(model):
            accelerator.backward(F.mse_loss(model(x), y))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        state.accumulated = accelerator.step
        kill_if_requested()

os.makedirs(os.environ["OUT"], exist_ok=True)
torch.save([model.state_dict(), optimizer.state_dict()], f"{os.environ['OUT']}/state-{accelerator.process_index}.pt")
accelerator.end_training()
