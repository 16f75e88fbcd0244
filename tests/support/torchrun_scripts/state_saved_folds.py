"""Two folds of four steps, each of which saves its weight. SHAPE selects how the script runs them."""
import os
from pathlib import Path
import torch
import torch.distributed as dist
from fault_injection import kill_if_requested
import reknit

dist.init_process_group("gloo")
weight = torch.zeros(())
state = reknit.State(weight=weight, snapshot_every=4)

def train(fold):
    state.fold = fold
    for _ in state.loop(range(4)):
        dist.barrier()
        kill_if_requested()
        weight.add_(1)
    if dist.get_rank() == 0:
        Path(f"fold-{fold}").write_text(str(int(weight)))

if os.environ["SHAPE"] == "omitting":
    for fold in range(2):
        if not Path(f"fold-{fold}").exists():
            train(fold)
elif os.environ["SHAPE"] == "nested":
    for fold in state.loop(range(2)):
        train(fold)
else:
    for _ in state.loop(range(1)):
        train(0)
        train(1)
dist.destroy_process_group()
