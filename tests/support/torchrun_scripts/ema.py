"""Rank 0 updates an exponential moving average of the weights every tenth step."""
import copy, torch, torch.distributed as dist, torch.nn.functional as F
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

class Average:
    def __init__(self, model):
        self.module, self.updates = copy.deepcopy(model), 0
    @torch.no_grad()
    def update(self, model):
        self.updates += 1
        for mine, theirs in zip(self.module.parameters(), model.parameters()):
            mine.lerp_(theirs, 0.1)

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
x = torch.randn(640, 8); data = TensorDataset(x, x.sum(1, keepdim=True))
model = DDP(torch.nn.Linear(8, 1)); ema = Average(model.module)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data))
for step, (inputs, targets) in enumerate(loader):
    optimizer.zero_grad()
    F.mse_loss(model(inputs), targets).backward()
    optimizer.step()
    if step % 10 == 0 and rank == 0:
        ema.update(model.module)
if rank == 0:
    print(f"RESULT updates={ema.updates} ema={ema.module.weight.sum():.6f} model={model.module.weight.sum():.6f}")
dist.destroy_process_group()
