"""Rank 0 waits for rank 1 in a series of collectives, and both then work without a collective."""

import time

import torch
import torch.distributed as dist
from gpu_common import LOCAL_RANK, RANK, report

device = torch.device("cuda", LOCAL_RANK)
dist.init_process_group("nccl", device_id=device)
for delay in [0.25] * 32 + [3.5]:
    time.sleep(delay * RANK)
    total = torch.ones(1, device=device)
    dist.all_reduce(total)
    value = total.item()
time.sleep(5)
report("RESULT", value)
dist.destroy_process_group()
