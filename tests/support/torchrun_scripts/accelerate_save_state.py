"""Accelerate saves its state every 25 steps. A restart loads the latest complete state and skips the consumed batches."""
import glob, hashlib, os
import torch
import torch.nn.functional as F
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

def result(net):
    raw = b"".join(t.detach().contiguous().numpy().tobytes() for t in net.state_dict().values())
    total = sum(p.detach().double().abs().sum().item() for p in net.parameters())
    return f"RESULT {hashlib.sha256(raw).hexdigest()[:16]} {total:.8f}"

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
saved = sorted(glob.glob(f"{OUT}/step-*/complete"))
if saved:
    folder = os.path.dirname(saved[-1])
    accelerator.load_state(folder)
    step = int(folder.rsplit("-", 1)[1])
    print(f"RESUMED from {folder}")
first_epoch, skip = divmod(step, len(loader))
for epoch in range(first_epoch, 3):
    loader.set_epoch(epoch)
    batches = accelerator.skip_first_batches(loader, skip) if skip and epoch == first_epoch else loader
    for x, y in batches:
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
