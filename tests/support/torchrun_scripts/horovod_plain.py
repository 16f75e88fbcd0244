"""Uses gradient accumulation, clipping and a scheduler. With DDP=1, stock DistributedDataParallel does the same training."""
import os
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.utils.data import DataLoader, DistributedSampler
import reknit.horovod as hvd
from horovod_digits import images, network

DDP = bool(os.environ.get("DDP"))
dist.init_process_group("gloo") if DDP else hvd.init()
rank, size = (dist.get_rank(), dist.get_world_size()) if DDP else (hvd.rank(), hvd.size())
torch.manual_seed(rank)  # The weights differ until they are broadcast.
data = images(128, 0)
sampler = DistributedSampler(data, num_replicas=size, rank=rank)
net = model = network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * (size if DDP else size + rank), momentum=0.5)
if DDP:
    model = torch.nn.parallel.DistributedDataParallel(net)
else:
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), op=hvd.Average,
                                         compression=hvd.Compression.none, backward_passes_per_step=2,
                                         gradient_predivide_factor=3.0)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

for epoch in range(2):
    sampler.set_epoch(epoch)
    for x, y in DataLoader(data, 8, sampler=sampler):
        optimizer.zero_grad()
        for half in (slice(0, 4), slice(4, 8)):
            F.cross_entropy(model(x[half]), y[half]).backward()
        if DDP or epoch == 0:
            if epoch == 1:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        else:
            optimizer.synchronize()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            with optimizer.skip_synchronize():
                optimizer.step()
    scheduler.step()

os.makedirs(os.environ["OUT"], exist_ok=True)
torch.save(net.state_dict(), f"{os.environ['OUT']}/weights-{rank}.pt")
dist.destroy_process_group() if DDP else hvd.shutdown()
