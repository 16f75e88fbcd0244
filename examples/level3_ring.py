"""Level 3: the script uses reknit's loop.

After a failure, the other workers keep running and finish the step.

reknit run --ring --nproc-per-node 3 examples/level3_ring.py
"""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit

torch.manual_seed(0)
x = torch.randn(4800, 16)
data = TensorDataset(x, x.sum(1, keepdim=True))
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)

state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=32, slots=3, epochs=10, seed=0):
        for inputs, targets in step:
            step.backward(nn.functional.mse_loss(model(inputs), targets))
        optimizer.step()
    if ring.is_main_process:
        print(f"loss {step.loss:.4f}")
