"""The training script of `bench/exact.py`, with dropout, batch norm, Adam and a short last batch.

At the end, each worker writes the SHA-256 of its final state to a file. Until the file `go` exists,
each micro-batch sleeps (longer in the last epoch), which leaves time to inject faults and does not
affect the results.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit

SAMPLES = 997
"""Dataset size.

With 6 slots of 8 samples, an epoch has 20 full steps and one step of 37 samples.
"""
SLOTS = 6
MICRO_BATCH = 8
LAST = 0.25
"""Seconds of sleep per micro-batch in the last epoch, until the file `go` exists."""


def net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 8, 3, padding=1),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Dropout(0.25),
        nn.Linear(8 * 16, 64),
        nn.BatchNorm1d(64),
        nn.ReLU(),
        nn.Dropout(0.25),
        nn.Linear(64, 10),
    )


def data() -> TensorDataset:
    """Return random images of shape (SAMPLES, 1, 8, 8) with learnable labels."""
    rng = torch.Generator().manual_seed(1)
    images = torch.randn(SAMPLES, 1, 8, 8, generator=rng)
    return TensorDataset(images, (images.flatten(1) @ torch.randn(64, 10, generator=rng)).argmax(1))


def sha256(*states: dict[str, Any]) -> str:
    """Return the SHA-256 of some state dicts, including their nested values."""
    hasher = hashlib.sha256()

    def take(name: str, value: Any) -> None:
        if isinstance(value, torch.Tensor):
            hasher.update(
                f"{name}{value.dtype}{tuple(value.shape)}".encode()
                + value.contiguous().numpy().tobytes()
            )
        elif isinstance(value, dict):
            for key in sorted(value, key=str):
                take(f"{name}/{key}", value[key])
        elif isinstance(value, list | tuple):
            for i, item in enumerate(value):
                take(f"{name}/{i}", item)
        else:
            hasher.update(f"{name}={value!r}".encode())

    for i, state in enumerate(states):
        take(str(i), state)
    return hasher.hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("--epochs", type=int, default=12)
    parser.add_argument(
        "--pace",
        type=float,
        default=0.0,
        help="seconds of sleep per micro-batch until the file `go` exists",
    )
    parser.add_argument(
        "--die",
        default="",
        help="WORKER:STEP: make this worker kill itself once, in the middle of this step",
    )
    parser.add_argument(
        "--noise", action="store_true", help="adapt the batch size to the gradient noise"
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    directory, go = args.directory, args.directory / "go"
    doomed, _, last_step = args.die.partition(":")
    model = net()
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        grows: dict[str, Any] = (
            {"accumulate": reknit.GradientNoise(largest=8), "lr_rule": "sqrt"} if args.noise else {}
        )
        for step in ring.steps(
            data(), micro_batch=MICRO_BATCH, slots=SLOTS, epochs=args.epochs, seed=7, **grows
        ):
            for number, (x, y) in enumerate(step):
                if ring.id == doomed and step.index == int(last_step) and number == 1:
                    _die_once(directory / "died")
                if args.pace and not go.exists():
                    time.sleep(LAST if step.epoch == args.epochs - 1 else args.pace)
                step.backward(nn.functional.cross_entropy(model(x), y))
            optimizer.step()
        result = {
            "worker": ring.id,
            "pid": os.getpid(),
            "sha256": sha256(model.state_dict(), optimizer.state_dict()),
        }
    new = directory / f"{ring.id}.{os.getpid()}.new"
    new.write_text(json.dumps(result))
    new.rename(new.with_suffix(".final"))


def _die_once(mark: Path) -> None:
    try:
        mark.touch(exist_ok=False)
    except FileExistsError:
        return
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main()
