"""Trains in ring mode, with the API of version 0.2.0 if that is installed. See README.md."""

import json
import sys
import time
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import reknit

torch.manual_seed(0)
x = torch.randn(64, 4)
data = TensorDataset(x, x.sum(1, keepdim=True))
shared = nn.Linear(3, 3)
model = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), shared, nn.Dropout(0.0), shared, nn.Linear(3, 1))
model.register_buffer("scale", torch.ones(()), persistent=False)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=4, gamma=0.5)
objects = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
output, seconds_per_step = Path(sys.argv[1]), float(sys.argv[2])
history = {}

is_old = "Values" in reknit.__all__
values = reknit.Values(seen=0) if is_old else reknit.State(**objects, seen=0)
with reknit.join() if is_old else reknit.join(values) as ring:
    if is_old:
        ring.track(**objects, progress=values)
    for step in ring.steps(data, micro_batch=4, slots=2, epochs=2, seed=0):
        for inputs, targets in step:
            step.backward(F.mse_loss(model(inputs) * model.scale, targets + 0.01 * values.seen))
        optimizer.step()
        scheduler.step()
        values.seen += 1
        model.scale *= 0.99
        if step.index == 2:
            model[0].bias.requires_grad_(False)
            model[1].eval()
            model[3].p = 0.25
        history[step.index + 1] = {name: tensor.tolist() for name, tensor in model.state_dict().items()}
        time.sleep(seconds_per_step)
output.write_text(json.dumps(history))
