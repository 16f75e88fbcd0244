"""Six epochs of five steps, with an outermost loop for each epoch if PER_EPOCH is set.

Before each step in GATES, the ranks wait for the file `go-STEP`. ABRUPT ends the script with `os._exit`.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import reknit
from rank_probes import limit_storage_outages

if "OUTAGE_TIMEOUT" in os.environ:
    limit_storage_outages(float(os.environ["OUTAGE_TIMEOUT"]))
dist.init_process_group("gloo")
rank = dist.get_rank()
Path(f"pid-{rank}").write_text(str(os.getpid()))
torch.manual_seed(0)
net = nn.Linear(64, 64)
model = nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(1 + rank)
state = reknit.State(model=model, optimizer=optimizer, step=0, snapshot_every=2)
for _ in range(6) if os.environ.get("PER_EPOCH") else state.loop(range(6)):
    for _ in state.loop(range(5)):
        state.step += 1
        if str(state.step) in os.environ.get("GATES", "").split():
            print(f"rank {rank} waits before step {state.step}.\n", end="")
            while not Path(f"go-{state.step}").exists():
                time.sleep(0.02)
        optimizer.zero_grad()
        model(torch.randn(4, 64)).square().mean().backward()
        optimizer.step()
dist.barrier()
dist.destroy_process_group()
if rank == 0:
    torch.save(net.state_dict(), "own.pt")
    print("the script has ended")
    if os.environ.get("ABRUPT"):
        os._exit(0)
