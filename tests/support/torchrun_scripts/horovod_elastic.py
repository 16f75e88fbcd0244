"""Uses ElasticSampler, as Horovod's elastic ImageNet example does, and calls the elastic function twice."""
import os
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader
import reknit.horovod as hvd
from fault_injection import kill_if_requested
from horovod_digits import images, network

OUT = os.environ["OUT"]
os.makedirs(OUT, exist_ok=True)
hvd.init()
torch.manual_seed(hvd.rank())
data = images(96, 0)
sampler = hvd.elastic.ElasticSampler(data)
# Without a generator of its own, the loader would draw from the one that dropout uses when it resumes an epoch.
loader = DataLoader(data, 8, sampler=sampler, generator=torch.Generator())
model = network(torch.nn.BatchNorm2d(4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.5)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), compression=hvd.Compression.fp16)

@hvd.elastic.run
def train(state, epochs):
    print(f"START rank={hvd.rank()} epoch={state.epoch} batch={state.batch}\n", end="", flush=True)
    for state.epoch in range(state.epoch, epochs):
        for index, (x, y) in enumerate(loader):
            state.optimizer.zero_grad()
            loss = F.cross_entropy(state.model(x), y)
            loss.backward()
            state.optimizer.step()
            kill_if_requested()
            state.losses.append(loss.item())
            state.batch += 1
            state.sampler.record_batch(index, len(x))
            state.check_host_updates()
            state.commit()
        state.batch = 0
        state.sampler.set_epoch(state.epoch + 1)
    state.epoch = epochs

def scale_learning_rate():
    print(f"RESET size={hvd.size()}\n", end="", flush=True)
    for group in optimizer.param_groups:
        group["lr"] = 0.02 * hvd.size()

state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0, batch=0, losses=[])
state.register_reset_callbacks([scale_learning_rate])
train(state, 1)
train(state, 3)

torch.save([model.state_dict(), optimizer.state_dict(), torch.tensor(state.losses)], f"{OUT}/state-{hvd.rank()}.pt")
x, y = images(64, 1 + hvd.rank()).tensors
accuracy = hvd.allreduce((model.eval()(x).argmax(1) == y).float().mean(), name="accuracy")
if hvd.rank() == 0:
    print(f"RESULT steps={len(state.losses)} lr={optimizer.param_groups[0]['lr']} accuracy={accuracy.item()}")
hvd.shutdown()
