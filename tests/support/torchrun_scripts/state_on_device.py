"""A DDP script with `reknit.State` for the device type in DEVICE. If KILL_AT is set, rank 1 dies once in that step."""
import hashlib, os, signal
from pathlib import Path

os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
import torch
import torch.distributed as dist
import reknit

on_gpu = os.environ["DEVICE"] == "cuda"
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if on_gpu else torch.device("cpu")
if on_gpu:
    torch.cuda.set_device(device)
torch.use_deterministic_algorithms(True)
dist.init_process_group("nccl" if on_gpu else "gloo")
torch.manual_seed(0)
layers = torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Dropout(0.1), torch.nn.Linear(256, 1))
model = torch.nn.parallel.DistributedDataParallel(layers.to(device))
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(1 + dist.get_rank())

state = reknit.State(model=model, optimizer=optimizer, snapshot_every=2)
for step in state.loop(range(20)):
    optimizer.zero_grad()
    model(torch.randn(8, 64, device=device)).square().mean().backward()
    if (str(step), dist.get_rank()) == (os.environ.get("KILL_AT"), 1) and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()

if dist.get_rank() == 0:
    weights = b"".join(tensor.cpu().numpy().tobytes() for tensor in model.state_dict().values())
    print("RESULT", hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
