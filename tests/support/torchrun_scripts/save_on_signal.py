"""On SIGUSR1, all ranks agree on a step, save and exit. At step WAIT_AT, every rank waits for that signal."""
import hashlib, os, signal, sys, time
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

def result(net):
    raw = b"".join(t.detach().contiguous().numpy().tobytes() for t in net.state_dict().values())
    total = sum(p.detach().double().abs().sum().item() for p in net.parameters())
    return f"RESULT {hashlib.sha256(raw).hexdigest()[:16]} {total:.8f}"

warned = False

def on_warning(number, frame):
    global warned
    warned = True

signal.signal(signal.SIGUSR1, on_warning)
OUT = os.environ.get("OUT", "out")
os.makedirs(OUT, exist_ok=True)
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
features = torch.randn(960, 16)
data = TensorDataset(features, features[:, :4].argmax(1))
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=8, sampler=sampler)
model = DDP(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
step = 0
if os.path.exists(f"{OUT}/warned.pt"):
    saved = torch.load(f"{OUT}/warned.pt")
    model.module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]
first, skip = divmod(step, len(loader))
for epoch in range(first, 3):
    sampler.set_epoch(epoch)
    for i, (x, y) in enumerate(loader):
        if epoch == first and i < skip:
            continue
        loss = F.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if step == int(os.environ.get("WAIT_AT", -1)):
            print("WAITING for SIGUSR1", flush=True)
            while not warned:
                time.sleep(0.01)
        stop = torch.tensor(int(warned))
        dist.all_reduce(stop, op=dist.ReduceOp.MAX)
        if stop.item():
            if rank == 0:
                torch.save({"model": model.module.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, f"{OUT}/warned.pt")
                print(f"SAVED step={step}", flush=True)
            dist.barrier()
            dist.destroy_process_group()
            sys.exit(0)
if rank == 0:
    print(result(model.module), f"steps={step}")
dist.destroy_process_group()
