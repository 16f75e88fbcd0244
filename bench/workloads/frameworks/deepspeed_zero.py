"""DeepSpeed with dropout, shuffling and gradient accumulation, on three ranks.

`ZERO_STAGE` is 3 by default.
"""

import os

import deepspeed
import torch
import torch.distributed as dist
import torch.nn.functional as F
from deepspeed.utils import safe_get_full_fp32_param
from faults import finish, step_done
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import reknit  # reknit

EPOCHS, STEPS_PER_EPOCH, ACCUMULATION, BATCH = 3, 8, 2, 4

# This optional extension takes minutes to compile.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
deepspeed.init_distributed(dist_backend="gloo")
torch.manual_seed(0)
inputs = torch.randn(STEPS_PER_EPOCH * ACCUMULATION * BATCH * dist.get_world_size(), 16)
dataset = TensorDataset(inputs, inputs[:, :4].argmax(1))
sampler = DistributedSampler(dataset, shuffle=True)
loader = DataLoader(dataset, batch_size=BATCH, sampler=sampler)
model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Dropout(0.2), nn.Linear(32, 4))
config = {
    "train_micro_batch_size_per_gpu": BATCH,
    "gradient_accumulation_steps": ACCUMULATION,
    "gradient_clipping": 1.0,
    "zero_optimization": {
        "stage": int(os.environ.get("ZERO_STAGE", "3")),
        "reduce_bucket_size": 10_000,
        "allgather_bucket_size": 10_000,
        "stage3_param_persistence_threshold": 100,
    },
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.01, "warmup_num_steps": 20}},
}
engine, *_ = deepspeed.initialize(
    model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config
)
torch.manual_seed(dist.get_rank())

epochs, batches = range(EPOCHS), loader
state = reknit.State(engine=engine)  # reknit
epochs, batches = state.loop(epochs), state.loop(batches)  # reknit
for epoch in epochs:
    sampler.set_epoch(epoch)
    for features, labels in batches:
        engine.backward(F.cross_entropy(engine(features), labels))
        engine.step()
        if engine.was_step_applied():
            step_done(engine.global_steps)

finish([safe_get_full_fp32_param(parameter) for parameter in model.parameters()])
dist.destroy_process_group()
