"""Accelerate saves its state every 25 steps."""
import glob, os
import torch
import torch.nn.functional as F
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from weight_summary import result

OUT = os.environ.get("OUT", "out")
accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True))
set_seed(0)
features = torch.randn(320, 16)
loader = DataLoader(TensorDataset(features, features[:, :4].argmax(1)), batch_size=8, shuffle=True)
model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=3 * len(loader))
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
step = 0
for epoch in range(3):
    loader.set_epoch(epoch)
    for x, y in loader:
        loss = F.cross_entropy(model(x), y)
        accelerator.backward(loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        step += 1
        if step % 25 == 0:
            accelerator.save_state(f"{OUT}/step-{step:04d}")
            accelerator.wait_for_everyone()
            if accelerator.is_main_process:
                open(f"{OUT}/step-{step:04d}/complete", "w").close()
accelerator.wait_for_everyone()
accelerator.print(result(accelerator.unwrap_model(model)), f"steps={step} saves={len(glob.glob(f'{OUT}/step-*/complete'))}")
accelerator.end_training()
