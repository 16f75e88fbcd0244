"""Compresses gradients with torch's PowerSGD hook, for slow links between sites.

`State` saves the hook's state.

reknit run --nproc-per-node 2 examples/powersgd.py

On a machine with a GPU, set CUDA_VISIBLE_DEVICES to an empty string. If CUDA is available, torch's
hook assumes that the gradients are on a GPU.
"""

import hashlib
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import reknit


class SavedPowerSGDState(PowerSGDState):
    """Adds the two methods with which `reknit.State` saves and restores an object."""

    FIELDS = ("iter", "error_dict", "p_memory_dict", "q_memory_dict")

    def state_dict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self.FIELDS} | {"rng": self.rng.get_state()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        for name in self.FIELDS:
            setattr(self, name, saved[name])
        self.rng.set_state(saved["rng"])


dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(1920, 16)
data = TensorDataset(x, x.sum(1, keepdim=True))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)
model = DistributedDataParallel(
    nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1)),
    # The hook starts collectives from callbacks. With several buckets, their order could differ
    # between the ranks.
    bucket_cap_mb=1024,
)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

powersgd = SavedPowerSGDState(
    process_group=None, matrix_approximation_rank=2, start_powerSGD_iter=10
)
model.register_comm_hook(powersgd, powerSGD_hook)

state = reknit.State(model=model, optimizer=optimizer, powersgd=powersgd, snapshot_every=10)
for epoch in state.loop(range(3)):
    sampler.set_epoch(epoch)
    for inputs, targets in state.loop(loader):
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss.item():.4f}")

if dist.get_rank() == 0:
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    print(f"weights: {hashlib.sha256(weights.numpy()).hexdigest()[:32]}")
dist.destroy_process_group()
