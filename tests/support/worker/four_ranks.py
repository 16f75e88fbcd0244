"""A script that believes in four processes, all in this one."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import TensorDataset

from reknit.worker.torchrun_script.collectives.each_rank import Nobody
from reknit.worker.torchrun_script.collectives.process_group import Given

SIZE = 4
DATA = TensorDataset(torch.arange(10.0))


class Number(int):
    """The script's own number, known as such."""


class Script:
    """A script in a world of one, before or between its steps."""

    size = SIZE
    stepping = False
    loss: torch.Tensor | None = None

    def rank(self) -> int:
        return Number(0)

    now = 0

    def me(self) -> int:
        return self.now

    def own(self, value: int, rank: int) -> int:
        return Number(rank) if type(value) is Number else value

    def in_step(self) -> bool:
        return self.stepping

    def computes(self) -> bool:
        return False

    def exchange_in_step(self, given: Given) -> dict[int, Given] | None:
        return None if self.loss is None else dict.fromkeys(range(SIZE), Given(given.call, (self.loss,), given.where))

    def is_state(self, given: Given) -> bool:
        return False

    def at_work(self) -> None: ...

    def others(self, name: str) -> Nobody:
        return Nobody()


def summed(value: Any) -> Any:
    tensor = torch.as_tensor(value).clone()
    dist.all_reduce(tensor)
    return tensor
