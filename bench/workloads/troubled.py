"""Trains a small model, and has the trouble that a file names: `WORKER WHAT [NUMBER]`. For bench/monitor.py."""

from __future__ import annotations

import ctypes
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit

SLOW = 0.05  # seconds longer that a slow worker takes for a micro-batch
LOST = 2 << 20  # bytes that a leaking one loses in a step


class Trouble:
    """What the file says of one worker."""

    def __init__(self, file: Path, worker: str) -> None:
        self._file, self._worker = file, worker
        self._since = 0.0
        self._libc = ctypes.CDLL(None)
        self._libc.malloc.restype = ctypes.c_void_p
        self._libc.malloc.argtypes = [ctypes.c_size_t]

    def now(self) -> tuple[str, int]:
        """Return what it has, "" for nothing, and the number behind it."""
        words = self._file.read_text().split() if self._file.exists() else []
        if len(words) < 2 or words[0] not in (self._worker, "all"):
            self._since = 0.0
            return "", 0
        self._since = self._since or time.monotonic()
        return words[1], int(words[2]) if len(words) > 2 else 0

    def befall(self) -> None:
        """Be slow, lose memory, hang or fail, in the middle of a micro-batch."""
        what, _ = self.now()
        match what:
            case "slow":
                time.sleep(SLOW)
            case "slower":
                time.sleep(SLOW * (1 + (time.monotonic() - self._since) / 20))
            case "leak":
                ctypes.memset(self._libc.malloc(LOST), 1, LOST)
            case "hang":
                while self.now()[0] == "hang":
                    time.sleep(0.1)
            case "raise":
                raise RuntimeError("as asked")


def main(file: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 8))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    draw = torch.Generator().manual_seed(1)
    data = TensorDataset(torch.randn(4096, 32, generator=draw), torch.randn(4096, 8, generator=draw))
    with reknit.join() as ring:
        ring.track(model=model, optimizer=optimizer)
        trouble = Trouble(Path(file), ring.id)
        for step in ring.steps(data, micro_batch=16, slots=8, epochs=1_000_000):
            for x, y in step:
                trouble.befall()
                time.sleep(0.01)  # leave the machine to the others
                what, at = trouble.now()
                loss = nn.functional.mse_loss(model(x), y)
                step.backward(loss * float("nan") if what == "nan" and step.index >= at else loss)
            optimizer.step()


if __name__ == "__main__":
    main(sys.argv[1])
