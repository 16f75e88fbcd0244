"""The model and the synthetic images that the Horovod scripts share."""
import torch
from torch import nn
from torch.utils.data import TensorDataset

def images(count, seed):
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(10, (count,), generator=generator)
    pixels = torch.randn(count, 1, 12, 12, generator=generator)
    pixels[torch.arange(count), 0, labels] += 2
    return TensorDataset(pixels, labels)

def network(*extra):
    return nn.Sequential(nn.Conv2d(1, 4, 3), *extra, nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(400, 10))
