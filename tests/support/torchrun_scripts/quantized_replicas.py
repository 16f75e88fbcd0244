"""Each rank loads other quantized weights, and all must compute the same outputs."""

import bitsandbytes as bnb
import torch
import torch.distributed as dist

import reknit

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
layers = torch.nn.Sequential(bnb.nn.LinearNF4(64, 64, bias=False), torch.nn.Linear(64, 1)).to("cpu")
model = torch.nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(layers[1].parameters(), 0.1)
for _ in reknit.State(model=model, optimizer=optimizer).loop(range(2)):
    output = model(torch.ones(2, 64)).sum()
    outputs = [None, None]
    dist.all_gather_object(outputs, output.item())
    assert outputs[0] == outputs[1], outputs
    output.backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
