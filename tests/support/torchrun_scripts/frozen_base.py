"""An adapter and its EMA on a frozen base of 16 MiB. FSDP=1 shards them, and END=STEP:SIGNAL sends a signal to rank 0."""
import os, signal, time
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
import reknit
from rank_probes import has_checkpoint

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(2049, 2051).requires_grad_(False)
        self.adapter = nn.Linear(2051, 4)
        self.ema = nn.Linear(2051, 4).requires_grad_(False)

    def forward(self, x):
        x = self.base(x)
        return self.adapter(x) + self.ema(x)

dist.init_process_group("gloo")
torch.manual_seed(0)
net = Net()
model = fully_shard(net) if os.environ.get("FSDP") else nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(net.adapter.parameters())
state = reknit.State(model=model, optimizer=optimizer, snapshot_every=2)
end_step, _, name = os.environ.get("END", "0").partition(":")
for step in state.loop(range(1, 31)):
    model(torch.full((1, 2049), 1 / step)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    with torch.no_grad():
        net.ema.weight.lerp_(net.adapter.weight, 0.1)
    if step == int(end_step) and dist.get_rank() == 0:
        while not has_checkpoint("checkpoints"):  # The early checkpoint.
            time.sleep(0.01)
        os.kill(os.getpid(), signal.Signals[name])
weights = {key: value.full_tensor() if hasattr(value, "full_tensor") else value for key, value in net.state_dict().items()}
if dist.get_rank() == 0:
    torch.save(weights, f"{os.environ['OUT']}.pt")
dist.barrier()
dist.destroy_process_group()
