"""The training script of `bench/monitor.py`.

It simulates the fault in a control file: `WORKER FAULT [NUMBER]`.
"""

from __future__ import annotations

import ctypes
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit

SLOW = 0.05  # Extra seconds per micro-batch on a slow worker.
LEAK_BYTES = 2 << 20  # Bytes leaked per micro-batch.


class FaultInjector:
    """Simulates the fault that the control file assigns to one worker."""

    def __init__(self, file: Path, worker: str) -> None:
        self._file, self._worker = file, worker
        self._since = 0.0
        self._libc = ctypes.CDLL(None)
        self._libc.malloc.restype = ctypes.c_void_p
        self._libc.malloc.argtypes = [ctypes.c_size_t]

    def now(self) -> tuple[str, int]:
        """Return the name of this worker's current fault (empty if there is none) and its numeric argument."""
        words = self._file.read_text().split() if self._file.exists() else []
        if len(words) < 2 or words[0] not in (self._worker, "all"):
            self._since = 0.0
            return "", 0
        self._since = self._since or time.monotonic()
        return words[1], int(words[2]) if len(words) > 2 else 0

    def inject(self) -> None:
        """Slow down, leak memory, hang or raise an exception, according to the current fault."""
        kind, _ = self.now()
        match kind:
            case "slow":
                time.sleep(SLOW)
            case "slower":
                time.sleep(SLOW * (1 + (time.monotonic() - self._since) / 20))
            case "leak":
                ctypes.memset(self._libc.malloc(LEAK_BYTES), 1, LEAK_BYTES)
            case "hang":
                while self.now()[0] == "hang":
                    time.sleep(0.1)
            case "raise":
                raise RuntimeError("injected fault")


def main(file: str) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 256), nn.ReLU(), nn.Linear(256, 8))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    rng = torch.Generator().manual_seed(1)
    data = TensorDataset(torch.randn(4096, 32, generator=rng), torch.randn(4096, 8, generator=rng))
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        faults = FaultInjector(Path(file), ring.id)
        for step in ring.steps(data, micro_batch=16, slots=8, epochs=1_000_000):
            for x, y in step:
                faults.inject()
                time.sleep(0.01)  # Leave CPU time for the other processes.
                kind, at = faults.now()
                loss = nn.functional.mse_loss(model(x), y)
                step.backward(loss * float("nan") if kind == "nan" and step.index >= at else loss)
            optimizer.step()


if __name__ == "__main__":
    main(sys.argv[1])
