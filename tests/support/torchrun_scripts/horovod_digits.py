"""The model, the synthetic images and the evaluation that the Horovod scripts share."""
import os
import torch
from torch import nn
from torch.utils.data import TensorDataset
import reknit.horovod as hvd

def images(count, seed):
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (count,), generator=generator)
    pixels = torch.randn(count, 1, 12, 12, generator=generator)
    pixels[torch.arange(count), 0, labels] += 2
    return TensorDataset(pixels, labels)

def network(*extra):
    return nn.Sequential(nn.Conv2d(1, 4, 3), *extra, nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(400, 10))

def evaluate(model, loader):
    """Print the accuracy over all ranks, and save this rank's weights."""
    model.eval()
    correct = sum((model(x).argmax(1) == y).sum().item() for x, y in loader)
    accuracy = hvd.allreduce(torch.tensor(correct / len(loader.sampler)), name="accuracy").item()
    if hvd.rank() == 0:
        print(f"RESULT accuracy={accuracy}")
    os.makedirs(os.environ["OUT"], exist_ok=True)
    torch.save(model.state_dict(), f"{os.environ['OUT']}/weights-{hvd.rank()}.pt")
