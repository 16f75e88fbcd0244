"""Makes the Horovod calls of Horovod's examples/elastic/pytorch/pytorch_mnist_elastic.py in the same order, on synthetic data.

Like the example, it resumes an epoch at the first batch and only shortens it. With EXACT=1, it has the changes that
docs/how-to/horovod.md recommends.
"""
import itertools
import os
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader, DistributedSampler
import reknit.horovod as hvd
from fault_injection import kill_if_requested
from horovod_digits import evaluate, images, network

EXACT = bool(os.environ.get("EXACT"))
hvd.init()
torch.manual_seed(1)
samplers = [DistributedSampler(images(192, seed), num_replicas=hvd.size(), rank=hvd.rank()) for seed in (0, 1)]
training = DataLoader(samplers[0].dataset, 8, sampler=samplers[0], generator=torch.Generator() if EXACT else None)
validation = DataLoader(samplers[1].dataset, 8, sampler=samplers[1])
model = network()
optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.5)
optimizer = hvd.DistributedOptimizer(optimizer, named_parameters=model.named_parameters(), op=hvd.Average,
                                     compression=hvd.Compression.none)

def remaining_batches(position):
    """Yield each batch with the value that `state.batch` has at its commit."""
    if EXACT:
        return itertools.islice(enumerate(training, 1), position, None)
    return itertools.islice(enumerate(training), len(training) - position)

@hvd.elastic.run
def train(state):
    for state.epoch in range(state.epoch, 4):
        state.model.train()
        training.sampler.set_epoch(state.epoch)
        for state.batch, (x, y) in remaining_batches(state.batch):
            state.optimizer.zero_grad()
            F.cross_entropy(state.model(x), y).backward()
            state.optimizer.step()
            kill_if_requested()
            state.commit()
        state.batch = 0

def scale_learning_rate():
    for group in optimizer.param_groups:
        group["lr"] = 0.02 * hvd.size()

state = hvd.elastic.TorchState(model, optimizer, epoch=1, batch=0)
state.register_reset_callbacks([scale_learning_rate])
train(state)
evaluate(model, validation)
