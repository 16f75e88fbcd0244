"""Three folds with models of different sizes. They end after steps 8, 14 (with `break`) and 22.

KILL_AT lists steps, or `after-FOLD`. NEW_STATE gives each fold its own State and process group.
"""
import gc, os, signal, types, weakref
from pathlib import Path
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
import reknit

option = os.environ.get
store, rank, size = next(dist.rendezvous("env://"))

def new_state(**items):
    if option("PLAIN"):
        return types.SimpleNamespace(loop=iter, **items)
    return reknit.State(snapshot_every=2, max_trainings=int(option("MAX_TRAININGS", "3")), **items)

def reach(point):
    marker = Path(f"killed-{point}")
    if str(point) in option("KILL_AT", "").split() and rank == size - 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)

torch.manual_seed(0)
data = torch.randn(32, 4)
state, step, sums = new_state(step=0), 0, []
for fold in range(int(option("FOLDS", "3"))):
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.PrefixStore(str(fold), store), rank=rank, world_size=size)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 2 + fold)))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    if option("NEW_STATE"):
        state = new_state(step=step)
    state.model, state.optimizer = model, optimizer
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    for epoch in state.loop(range(2)):
        loader.sampler.set_epoch(epoch)
        for x in state.loop(loader):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            state.step += 1
            reach(state.step)
            if state.step == 14:
                break
        if state.step == 14:
            break
    step = state.step
    sums.append(model.module[1].weight.sum().item())
    nn.init.zeros_(model.module[1].weight)  # The final state must be the one at the end of the loop.
    reach(f"after-{fold}")
    dist.barrier()
    if option("NEW_STATE"):
        reference = weakref.ref(model)
        del state, model, optimizer
        gc.collect()
        assert reference() is None, "reknit keeps a finished model in memory"
        dist.destroy_process_group()
if rank == 0:
    print("RESULT", *sums, step, flush=True)
