"""Notes what an unseeded setup draws. Start number N ends as the Nth entry of ENDINGS says: `setup`, `kill` or `stop`."""
import json, os, random, signal, time
from pathlib import Path
import rich.style  # It draws a random number on import.
import numpy as np
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
notes = Path(f"drawn-{rank}")
start = len(notes.read_text().splitlines()) if notes.exists() else 0
ending = [*os.environ["ENDINGS"].split(","), ""][start]
with notes.open("a") as file:
    print(json.dumps([random.random(), np.random.rand(), torch.rand(1).item()]), file=file)
dist.barrier()
if ending == "setup":
    os.kill(os.getpid(), signal.SIGKILL)

steps = range(1_000_000)
if not os.getenv("OWN_CHECKPOINTS"):
    import reknit
    steps = reknit.State(weight=torch.zeros(1), snapshot_every=1).loop(range(1_000_000))
for count, _ in enumerate(steps):
    released = torch.tensor(int(Path(f"end-{start}").exists()))
    dist.all_reduce(released)
    Path(f"training-{start}").touch()
    if released and count > 2:
        if ending == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        break
    time.sleep(0.02)
dist.destroy_process_group()
