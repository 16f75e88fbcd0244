"""The ranks stream JSON Lines files of unequal length, and DDP's join() handles the uneven inputs."""
import json, os
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from datasets import load_dataset
from datasets.distributed import split_dataset_by_node
from torch.utils.data import DataLoader
from weight_summary import result

def collate(rows):
    return torch.tensor([row["x"] for row in rows]), torch.tensor([row["y"] for row in rows])

OUT = os.environ.get("OUT", "out")
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
files = [f"{OUT}/part-{i}.jsonl" for i in range(6)]
if rank == 0 and not os.path.exists(files[-1]):
    os.makedirs(OUT, exist_ok=True)
    for i, name in enumerate(files):
        rows = torch.randn(120 + 16 * i, 16, generator=torch.Generator().manual_seed(i))
        with open(name, "w") as file:
            file.writelines(json.dumps({"x": row.tolist(), "y": int(row[:4].argmax())}) + "\n" for row in rows)
dist.barrier()
stream = load_dataset("json", data_files=files, split="train", streaming=True)
stream = split_dataset_by_node(stream, rank=rank, world_size=world).shuffle(seed=0, buffer_size=32)
loader = DataLoader(stream, batch_size=8, collate_fn=collate)
torch.manual_seed(0)
model = DDP(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 4)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
seen = 0
for epoch in range(3):
    stream.set_epoch(epoch)
    with model.join():
        for x, y in loader:
            loss = F.cross_entropy(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            seen += len(x)
seen_by_all = torch.tensor(seen)
dist.all_reduce(seen_by_all)
if rank == 0:
    print(result(model.module), f"samples={int(seen_by_all)}")
dist.destroy_process_group()
