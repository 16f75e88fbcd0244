"""Level 2: the script declares its state.

After a failure, all ranks restart and resume from memory, bit for bit.

reknit run --nproc-per-node 3 examples/level2_state.py
"""

import hashlib

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import reknit

dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(1920, 16)
data = TensorDataset(x, x.sum(1, keepdim=True))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)
model = DistributedDataParallel(
    nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

state = reknit.State(model=model, optimizer=optimizer)
for epoch in state.loop(range(10)):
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
