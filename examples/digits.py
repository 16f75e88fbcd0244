"""Trains a small CNN on scikit-learn's 1,797 handwritten digits to over 97% test accuracy.

    reknit run --ring --nproc-per-node 3 examples/digits.py
    OMP_NUM_THREADS=1 python examples/digits.py

The second command trains in a single process without a launcher. With the same number of threads,
both commands produce bitwise identical weights.
"""

from __future__ import annotations

import argparse
import hashlib
import json

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import reknit


def data() -> tuple[TensorDataset, TensorDataset]:
    """Return the training and test sets: images (N, 1, 8, 8) in [0, 1] and labels (N,).

    One in five is for testing.
    """
    digits = load_digits()
    images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16.0
    labels = torch.tensor(digits.target, dtype=torch.int64)
    test = torch.arange(len(labels)) % 5 == 0
    return TensorDataset(images[~test], labels[~test]), TensorDataset(images[test], labels[test])


def net() -> nn.Module:
    """Return a model with two convolutions, batch norm, dropout and one linear layer."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1),
        nn.BatchNorm2d(32),
        nn.ReLU(),
        nn.Conv2d(32, 64, 3, padding=1),
        nn.BatchNorm2d(64),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Dropout(0.3),
        nn.Linear(64 * 4 * 4, 10),
    )


def weights_hash(model: nn.Module) -> str:
    """Return the SHA-256 hex digest of a model's parameters and buffers."""
    hasher = hashlib.sha256()
    for name, tensor in sorted(model.state_dict().items()):
        hasher.update(name.encode() + tensor.contiguous().numpy().tobytes())
    return hasher.hexdigest()


def accuracy(model: nn.Module, dataset: TensorDataset) -> float:
    """Return the fraction of the dataset that the model classifies correctly."""
    images, labels = dataset.tensors
    model.eval()
    with torch.no_grad():
        correct = (model(images).argmax(1) == labels).sum().item()
    model.train()
    return correct / len(labels)


def main() -> None:
    """Train the model, and print the results as one line of JSON from the main process."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=12)
    parser.add_argument("--micro-batch", type=int, default=16)
    parser.add_argument("--slots", type=int, default=6)
    parser.add_argument("--lr", type=float, default=2e-3)
    args = parser.parse_args()

    torch.manual_seed(0)
    train, test = data()
    model = net()
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)
    state = reknit.State(model=model, optimizer=optimizer, scheduler=scheduler)
    with reknit.join(state) as ring:
        for step in ring.steps(
            train, micro_batch=args.micro_batch, slots=args.slots, epochs=args.epochs, seed=0
        ):
            for images, labels in step:
                step.backward(F.cross_entropy(model(images), labels))
            optimizer.step()
            if step.ends_epoch:
                scheduler.step()
        if ring.is_main_process:
            result = {"accuracy": round(accuracy(model, test), 4), "weights": weights_hash(model)}
            print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
