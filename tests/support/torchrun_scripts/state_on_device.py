"""A stock DDP script for the device type in DEVICE, with `reknit.State` unless WITHOUT_STATE is set.

If KILL_AT is set, rank 1 dies once in that step as soon as the file `kill` exists, and the script ends only when the
file `finish` exists. Each rank prints what its process had loaded before the script began.
If NAN_AT is set, the loss of that step is NaN, and the rank creates the file that NAN_MARKER names.
If ECC_AFTER is set, the device fails that many steps after each start, as soon as the file `break` exists.
"""
import hashlib, os, signal, sys, time
from pathlib import Path

preloaded = "yaml" in sys.modules, "torch" in sys.modules and sys.modules["torch"].cuda.is_initialized()
sys.stdout.write("START %s preloaded=%s cuda=%s\n" % (os.environ["TORCHELASTIC_RESTART_COUNT"], *preloaded))
import shared_gpu
import torch
import torch.distributed as dist
import yaml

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


def wait_for(name):
    while "KILL_AT" in os.environ and not Path(name).exists():
        time.sleep(0.02)


steps = range(20)
if "WITHOUT_STATE" not in os.environ:
    import reknit
    steps = reknit.State(model=model, optimizer=optimizer, snapshot_every=2).loop(steps)
for steps_since_start, step in enumerate(steps):
    if str(steps_since_start) == os.environ.get("ECC_AFTER"):
        while not Path("break").exists():
            time.sleep(0.02)
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    optimizer.zero_grad()
    loss = model(torch.randn(8, 64, device=device)).square().mean()
    if str(step) == os.environ.get("NAN_AT"):
        Path(os.environ["NAN_MARKER"]).touch()
        signal.signal(signal.SIGTERM, lambda *_: Path("saved-by-handler").touch())
        loss = loss * torch.nan
    loss.backward()
    if (str(step), dist.get_rank()) == (os.environ.get("KILL_AT"), 1) and not Path("killed").exists():
        wait_for("kill")
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()

wait_for("finish")
if dist.get_rank() == 0:
    weights = b"".join(tensor.cpu().numpy().tobytes() for tensor in model.state_dict().values())
    print("RESULT", hashlib.sha256(weights).hexdigest())
dist.destroy_process_group()
