"""A frozen teacher that is updated through `.data`, and a table that is equal on all ranks until step 50.

With PAUSE_AT, the first attempt waits in that step, and writes its process IDs. FSDP=1 shards the student.
"""
import hashlib, os, signal
from pathlib import Path
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
import reknit
from rank_probes import finish_lazy_imports

def bytes_read():
    return int(Path("/proc/self/io").read_text().split()[1])

dist.init_process_group("gloo")
rank, is_first = dist.get_rank(), not Path("resumed").exists()
torch.manual_seed(0)
width, steps = int(os.environ.get("WIDTH", 128)), int(os.environ.get("STEPS", 70))
student, teacher = nn.Linear(width, width), nn.Linear(width, width).requires_grad_(False)
table = torch.zeros(8192)
if os.environ.get("FSDP"):
    model, teacher = fully_shard(student), fully_shard(teacher)
else:
    model = nn.parallel.DistributedDataParallel(student)
optimizer = torch.optim.AdamW(model.parameters())
torch.manual_seed(1 + rank)
state = reknit.State(model=model, teacher=teacher, optimizer=optimizer, table=table, snapshot_every=4)
finish_lazy_imports()  # Imports must not count as reads of the state.
before = bytes_read()
for step in state.loop(range(1, steps + 1)):
    if before is not None:
        Path(f"read-{rank}").write_text(str(bytes_read() - before))
        before = None
    x = torch.randn(4, width) + table[-1]
    optimizer.zero_grad()
    (model(x) - teacher(x)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step in (30, 53) and not os.environ.get("FSDP"):
        teacher.weight.data.neg_()
    if step == 50:
        table[-1] = rank
    if is_first and step == int(os.environ.get("PAUSE_AT", 0)):
        Path(f"draft-{rank}").write_text(str(os.getpid()))
        Path(f"draft-{rank}").rename(f"pid-{rank}")
        while True:
            signal.pause()
weights = [value.full_tensor() if hasattr(value, "full_tensor") else value for value in student.state_dict().values()]
if rank == 0:
    print("RESULT", hashlib.sha256(b"".join(value.numpy().tobytes() for value in weights)).hexdigest()[:16], flush=True)
dist.barrier()
dist.destroy_process_group()
