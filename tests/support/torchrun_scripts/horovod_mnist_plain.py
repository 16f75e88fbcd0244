"""Makes the Horovod calls of Horovod's examples/pytorch/pytorch_mnist.py in the same order, on synthetic data.

The example's CUDA branches and its optional `horovod.run()` are omitted.
"""
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, DistributedSampler
import reknit.horovod as hvd
from horovod_digits import evaluate, images, network

def main():
    hvd.init()
    torch.manual_seed(1)
    samplers = [DistributedSampler(images(192, seed), num_replicas=hvd.size(), rank=hvd.rank()) for seed in (0, 1)]
    training, validation = (DataLoader(sampler.dataset, 8, sampler=sampler) for sampler in samplers)
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.5)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), op=hvd.Average,
                                         compression=hvd.Compression.none, gradient_predivide_factor=1.0)
    for epoch in (1, 2, 3):
        model.train()
        training.sampler.set_epoch(epoch)
        for x, y in training:
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
        evaluate(model, validation)

if __name__ == "__main__":
    main()
