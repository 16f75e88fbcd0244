"""Waits in step 7 until the file `signaled` exists. HANDLER=1 installs a SIGTERM handler that lets training continue."""
import hashlib, os, signal, time
from pathlib import Path
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
import reknit

dist.init_process_group("gloo")
rank = dist.get_rank()
if os.environ.get("HANDLER"):
    signal.signal(signal.SIGTERM, lambda *_: print("HANDLED", flush=True))
torch.manual_seed(0)
data = torch.randn(640, 4)
loader = DataLoader(data, 8, sampler=DistributedSampler(data), num_workers=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters())
state = reknit.State(model=model, optimizer=optimizer, step=0, snapshot_every=5)
for batch in state.loop(loader):
    optimizer.zero_grad()
    model(batch).square().mean().backward()
    optimizer.step()
    state.step += 1
    with open(f"steps-{rank}", "a") as file:
        print(state.step, file=file)
    while state.step == 7 and os.environ.get("WAIT") and not Path("signaled").exists():
        Path(f"waiting-{rank}").touch()
        time.sleep(0.01)
if rank == 0:
    print("RESULT", hashlib.sha256(model.module.weight.detach().numpy().tobytes()).hexdigest()[:16], flush=True)
dist.barrier()
dist.destroy_process_group()
