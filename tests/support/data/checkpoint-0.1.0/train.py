"""The script that wrote the checkpoint in this directory, adapted to the current API. See README.md."""

import json
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import reknit

torch.manual_seed(0)
x = torch.randn(64, 4)
data = TensorDataset(x, x.sum(1, keepdim=True))
model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=4, gamma=0.5)
output, seconds_per_step = Path(sys.argv[1]), float(sys.argv[2])
history = {}

with reknit.join(reknit.State(model=model, optimizer=optimizer, scheduler=scheduler)) as ring:
    for step in ring.steps(data, micro_batch=4, slots=2, epochs=2, seed=0):
        for inputs, targets in step:
            step.backward(F.mse_loss(model(inputs), targets))
        optimizer.step()
        scheduler.step()
        history[step.index + 1] = {name: tensor.tolist() for name, tensor in model.state_dict().items()}
        time.sleep(seconds_per_step)
output.write_text(json.dumps(history))
