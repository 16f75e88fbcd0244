"""Runs a script up to its steps, and slices it there."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from reknit.worker.training.script import program_slice
from reknit.worker.training.script.program_slice import Outputs, Slice

BEGIN = """
import math, torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset

class Rows(Dataset):
    level = 0
    def __len__(self): return 4
    def __getitem__(self, i): return torch.ones(2) * self.level, 0

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner, self.scale, self.calls = nn.Linear(2, 2), 1.0, 0
    def forward(self, x):
        self.calls += 1
        if self.calls % 10 == 0:
            print(self.calls)
        return self.inner(x) * self.scale

model, crit = nn.Sequential(nn.Linear(2, 2)), nn.CrossEntropyLoss()
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
n = total = best = 0
avg, last, history, seen = 1.0, torch.ones(4), [], {}
dataset = Rows()
"""


class Step:
    """Takes the slice where the script asks for its first micro-batch."""

    index = epoch = 0

    def __init__(self, space: dict[str, Any]) -> None:
        self.space = space
        self.found, self.outputs = Slice(), Outputs()

    def __iter__(self) -> Iterator[Any]:
        frames: list[Any] = []
        frame = sys._getframe(1)
        while frame.f_locals.get("step") is not self:
            frames.append(frame)
            assert frame.f_back is not None
            frame = frame.f_back
        roots = {"dataset": self.space["dataset"], "model": self.space["model"]}
        self.found = program_slice.take(frame, self, roots, frames[::-1])
        self.outputs = program_slice.take_outputs(frame, self, roots, frames[::-1])
        return iter(())

    def backward(self, loss: Any) -> None:
        """As a step's."""
