"""Trains with torch's post-local SGD, for slow links between sites.

`State` saves each rank's own weights.

reknit run --nproc-per-node 2 examples/local_sgd.py

After a warm-up with ordinary DDP, each rank trains on its own, and the ranks average their weights
periodically.
"""

import hashlib

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import (
    PostLocalSGDState,
    post_localSGD_hook,
)
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import reknit

WARMUP_STEPS = 10
AVERAGING_PERIOD = 8


class StepCounters:
    """Lets `reknit.State` save the counters of the warm-up and of the periodic averaging."""

    def __init__(self, hook_state: PostLocalSGDState, averager: PeriodicModelAverager) -> None:
        self.hook_state, self.averager = hook_state, averager

    def state_dict(self) -> dict[str, int]:
        return {"hook": self.hook_state.iter, "averager": self.averager.step}

    def load_state_dict(self, saved: dict[str, int]) -> None:
        self.hook_state.iter, self.averager.step = saved["hook"], saved["averager"]


dist.init_process_group("gloo")
torch.manual_seed(0)
x = torch.randn(1920, 16)
data = TensorDataset(x, x.sum(1, keepdim=True))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=32, sampler=sampler)
# The averager turns the parameters into views of one buffer, and kernels may round differently at
# another alignment. With these sizes, each view starts at a multiple of 64 bytes, as the parameters
# of a restarted rank do.
model = DistributedDataParallel(nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1)))
optimizer = torch.optim.SGD(model.parameters(), lr=5e-3, momentum=0.9)

hook_state = PostLocalSGDState(
    process_group=None,
    subgroup=None,
    start_localSGD_iter=WARMUP_STEPS,
    post_local_gradient_allreduce=False,
)
model.register_comm_hook(hook_state, post_localSGD_hook)
averager = PeriodicModelAverager(period=AVERAGING_PERIOD, warmup_steps=WARMUP_STEPS)
counters = StepCounters(hook_state, averager)

# DDP's constructor has copied rank 0's weights to all ranks. The loop then restores the weights of
# each rank.
state = reknit.State(
    model=model, optimizer=optimizer, counters=counters, snapshot_every=10, replicas_may_differ=True
)
for epoch in state.loop(range(3)):
    sampler.set_epoch(epoch)
    for inputs, targets in state.loop(loader):
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        averager.average_parameters(
            model.parameters()
        )  # It skips parameters without gradients, so it comes first.
        optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss.item():.4f}")

average_parameters(
    model.parameters(), dist.group.WORLD
)  # Include the steps since the latest periodic average.
if dist.get_rank() == 0:
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    print(f"weights: {hashlib.sha256(weights.numpy()).hexdigest()[:32]}")
dist.destroy_process_group()
