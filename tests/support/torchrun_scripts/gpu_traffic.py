"""A Trainer that reports what an ordinary step costs on the emulator. It does not import reknit.

Each worker has four micro-batches. The option `norm` adds batch normalization, and `deterministic`
selects such kernels. The variable WORKERS has their number.
"""

import json
import os
import sys

import cuda_emulator
import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

WIDTH, LAYERS = 512, 8
OPTIONS = sys.argv[1:]
torch.use_deterministic_algorithms("deterministic" in OPTIONS)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential()
        for _ in range(LAYERS):
            norm = nn.BatchNorm1d(WIDTH) if "norm" in OPTIONS else nn.Identity()
            self.layers.extend([nn.Linear(WIDTH, WIDTH), norm])
        self.register_buffer("mask", torch.ones(WIDTH, WIDTH).tril())

    def forward(self, x, labels):
        return {"loss": (self.layers(x @ self.mask).mean(1) - labels).square().mean()}


class Costs(TrainerCallback):
    def on_step_end(self, args, state, control, **objects):
        COUNTERS.append(cuda_emulator.counters())
        if state.global_step < state.max_steps:
            return
        pairs = list(zip(COUNTERS, COUNTERS[1:]))
        steps = {key: [b[key] - a[key] for a, b in pairs] for key in COUNTERS[0]}
        costs = {key: min(values) for key, values in steps.items()}
        costs["early_syncs"] = min(steps["syncs"][:8])
        costs["pinned"] = COUNTERS[-1]["pinned"]
        costs["peak"] = torch.cuda.max_memory_allocated()
        costs["gradient"] = sum(weight.nbytes for weight in model.parameters())
        os.write(1, f"rank {os.getpid()}: COST {json.dumps(costs)}\n".encode())


COUNTERS = []
arguments = TrainingArguments(
    os.environ["OUT"],
    max_steps=13,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4 * int(os.environ["WORKERS"]) // int(os.environ.get("WORLD_SIZE", 1)),
    save_strategy="no",
    logging_steps=100,
    disable_tqdm=True,
    report_to=[],
    ddp_find_unused_parameters=False,
)
torch.manual_seed(0)
model = Model()
data = torch.utils.data.StackDataset(x=torch.randn(400, WIDTH), labels=torch.randn(400))
Trainer(model, arguments, train_dataset=data, callbacks=[Costs()]).train()
