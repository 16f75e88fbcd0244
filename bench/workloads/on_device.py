"""The training script of `bench/device.py`.

Each worker writes its traffic and the hash of its weights to a file.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit

STEPS = 64
MEASURED = range(36, 56)
"""Steps without checkpoints, redundant computation, or the checks of the first steps."""
DEATH = 5

parser = argparse.ArgumentParser()
parser.add_argument("directory", type=Path)
parser.add_argument("--device", default="cpu")
parser.add_argument(
    "--faults", action="store_true", help="kill a worker, and run slowly until the file `go` exists"
)
args = parser.parse_args()
counters: dict[str, int] = {}
if args.device == "fake":
    from fake_device import counters

torch.set_num_threads(1)
torch.manual_seed(0)
data = TensorDataset(torch.randn(1000, 16), torch.randn(1000, 4))
layers = [
    nn.Linear(16, 512),
    nn.BatchNorm1d(512),
    nn.GELU(),
    nn.Linear(512, 1024),
    nn.GELU(),
    nn.Linear(1024, 4),
]
model = nn.Sequential(*layers).to(args.device)
optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
gradient_bytes = sum(parameter.nbytes for parameter in model.parameters())
result: dict[str, object] = {}

state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=8, slots=8, block_size=4, steps=STEPS):
        if step.index == MEASURED.start:
            counters.clear()
        if step.index == MEASURED.stop:
            sizes = {"to_host": gradient_bytes, "to_device": gradient_bytes, "syncs": 1}
            result["traffic"] = {
                name: counters.get(name, 0) / len(MEASURED) / size for name, size in sizes.items()
            }
        for number, (inputs, targets) in enumerate(step):
            is_doomed = (
                args.faults and (step.index, number) == (DEATH, 2) and ring.id.endswith("-1")
            )
            if is_doomed and not (args.directory / "died").exists():
                (args.directory / "died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if args.faults and not (args.directory / "go").exists():
                time.sleep(0.1)
            outputs = model(inputs.to(args.device))
            step.backward(nn.functional.mse_loss(outputs, targets.to(args.device)))
            step.log(largest=outputs.max())
        optimizer.step()
    weights = b"".join(tensor.cpu().numpy().tobytes() for tensor in model.state_dict().values())

result["sha256"] = hashlib.sha256(weights).hexdigest()
(args.directory / f"{os.getpid()}.final").write_text(json.dumps(result))
