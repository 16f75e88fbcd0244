"""Counts the bytes that snapshots of a replicated state move from the fake device. Rank 1 dies once, in step 8."""
import json, os, signal, sys
from pathlib import Path
import torch
import torch.distributed as dist
import reknit

sys.path.append(str(Path(__file__).parents[1]))
from fake_device import counters

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(4000, 256), *(torch.nn.Linear(256, 256) for _ in range(4))).to("fake")
model[1].requires_grad_(False)
state = reknit.State(model=model, moved=[], snapshot_every=1)
before = None
for step in state.loop(range(1, 11)):
    if before is not None:
        state.moved.append(counters["to_host"] - before)
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad and step < 3:
                parameter.add_(1.0)
    if step == 8 and dist.get_rank() == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    before = counters["to_host"]
result = {"moved": state.moved, "size": sum(p.nbytes for p in model.parameters())}
Path(f"result-{dist.get_rank()}.json").write_text(json.dumps(result))
dist.barrier()
dist.destroy_process_group()
