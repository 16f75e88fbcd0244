"""With WAIT, step 11 lasts until the file `continue` exists. The script has its own SIGTERM handler."""

import gc
import hashlib
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

import reknit


def handle(*_):
    print("HANDLED", flush=True)
    os._exit(0)


signal.signal(signal.SIGTERM, handle)
while Path("slow-setup").exists():
    Path("in-setup").touch()
    time.sleep(0.05)
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(128, 128))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(1 + rank)
state = reknit.State(model=model, optimizer=optimizer, snapshot_every=4)
for step in state.loop(range(1, 21)):
    if step == 11 and os.environ.get("WAIT"):
        next(
            one for one in gc.get_objects() if type(one).__name__ == "ReplicatedSnapshots"
        ).wait_for_replication()
        Path(f"waiting-{rank}").touch()
        while not Path("continue").exists():
            time.sleep(0.05)
    model(torch.randn(4, 128)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if os.environ.get("BREAK") and step == 10:
        break
if rank == 0:
    print(
        "RESULT",
        hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:16],
        flush=True,
    )
dist.barrier()
dist.destroy_process_group()
