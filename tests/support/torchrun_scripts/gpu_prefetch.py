"""Rank 1 posts the `irecv` for the next step before a step ends, and `state_dict()` runs a collective.

It has the options of `gpu_common.py`. A fault occurs in `state_dict()`, after the given number of steps.
"""

import types

import torch
import torch.distributed as dist
from gpu_common import LOCAL_RANK, RANK, WITH_REKNIT, fault, report

STEPS = 8


class Metric:
    """A sum to which all ranks contribute."""

    def __init__(self):
        self.local = torch.zeros(4, device="cuda")
        self.steps = 0

    def state_dict(self):
        fault(self.steps)
        total = self.local.clone()
        dist.all_reduce(total)
        return {"total": total, "steps": self.steps}

    def load_state_dict(self, saved):
        self.local = saved["total"] / dist.get_world_size()
        self.steps = saved["steps"]


torch.cuda.set_device(LOCAL_RANK)
dist.init_process_group("nccl")
pipeline = dist.new_group()
metric = Metric()
state = types.SimpleNamespace(loop=iter)
if WITH_REKNIT:
    import reknit

    state = reknit.State(metric=metric, snapshot_every=2)

term = torch.zeros(4, device="cuda")
prefetch = None
for step in state.loop(range(STEPS)):
    if RANK == 0:
        dist.send(term.fill_(step + 1), 1, group=pipeline)
    else:
        (prefetch or dist.irecv(term, 0, group=pipeline)).wait()
    metric.local += term
    metric.steps += 1
    # The fault `link` synchronizes the device, so the later steps do not prefetch.
    prefetches = RANK == 1 and step < STEPS // 2
    prefetch = dist.irecv(term, 0, group=pipeline) if prefetches else None

report("RESULT", metric.local.tolist())
dist.destroy_process_group()
