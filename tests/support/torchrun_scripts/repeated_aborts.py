"""Rank 1 aborts as NCCL's watchdog does: once at step 20, once at step 80, and always at step 110."""
import os
from pathlib import Path

import torch.distributed as dist

import reknit

dist.init_process_group("gloo")
state = reknit.State(steps=0, snapshot_every=5)
for step in state.loop(range(120)):
    dist.barrier()
    marker = Path(f"aborted-{step}")
    is_transient = step in (20, 80) and not marker.exists()
    if dist.get_rank() == 1 and (is_transient or step == 110):
        marker.touch()
        os.abort()
    state.steps += 1
