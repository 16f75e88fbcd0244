"""A script whose workers note a digest of their state after each step, and the reading of those notes."""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from support.agents import until

SLOTS = 8
START = 120.0
"""Seconds until all train. A deadline against a hang, on however busy a machine; nothing is measured against it."""
SCRIPT = '''
"""Batch norm, dropout, Adam, an uneven last batch; a line for each completed step."""

import json
import os
import pathlib
import sys
import time

import torch
import xxhash
from torch import nn
from torch.utils.data import TensorDataset

import reknit

folder, pace, epochs, most = pathlib.Path(sys.argv[1]), float(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4])
torch.set_num_threads(1)
torch.manual_seed(0)
data = TensorDataset(torch.randn(499, 16), torch.randint(0, 4, (499,)))
layers = [nn.Linear(16, 256), nn.BatchNorm1d(256), nn.ReLU(), nn.Dropout(0.2), nn.Linear(256, 256), nn.ReLU()]
model = nn.Sequential(*layers, nn.Linear(256, 4))
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
go = folder / "go"


def digest():
    hasher = xxhash.xxh3_64()
    for state in [model.state_dict(), *optimizer.state.values()]:
        for name in sorted(state):
            hasher.update(state[name].detach().contiguous().numpy().tobytes())
    return hasher.hexdigest()


with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer)
    diary = (folder / f"{ring.id}.{os.getpid()}.jsonl").open("a", buffering=1)
    for step in ring.steps(data, micro_batch=8, slots=8, epochs=epochs, seed=3):
        computed = 0
        for x, y in step:
            if pace and not go.exists():
                time.sleep(pace)
            step.backward(nn.functional.cross_entropy(model(x), y))
            computed += 1
        optimizer.step()
        line = {"step": step.index, "generation": step.generation, "time": time.time(), "pid": os.getpid()}
        diary.write(json.dumps({**line, "worker": ring.id, "slots": computed, "digest": digest()}) + "\\n")
        if step.index + 1 == most:
            break
'''
STEPS_AN_EPOCH = 8


@dataclasses.dataclass(frozen=True)
class Step:
    """One step that one process has completed; `digest` is of its whole state after it."""

    step: int
    generation: int
    time: float
    pid: int
    worker: str
    slots: int
    digest: str


class Notes:
    """The lines of a folder's diaries, read on while they are written."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._places: dict[Path, int] = {}
        self._steps: list[Step] = []

    def read(self) -> list[Step]:
        """All steps noted so far."""
        for file in sorted(self._folder.glob("*.jsonl")):
            at = self._places.get(file, 0)
            with file.open("rb") as lines:
                lines.seek(at)
                whole = lines.read().rpartition(b"\n")[0]
            if whole:
                self._places[file] = at + len(whole) + 1
                self._steps += [Step(**json.loads(line)) for line in whole.splitlines()]
        return self._steps


def calm(folder: Path, steps: int) -> dict[int, str]:
    """Digest of the state after each of the first `steps` steps of a run of one process that nothing happens to."""
    folder.mkdir(parents=True)
    script = folder / "train.py"
    script.write_text(SCRIPT)
    epochs = -(-steps // STEPS_AN_EPOCH)
    env = {k: v for k, v in os.environ.items() if not k.startswith("REKNIT_")}
    command = [sys.executable, str(script), str(folder), "0", str(epochs), str(steps)]
    subprocess.run(command, check=True, env=env | {"OMP_NUM_THREADS": "1"}, timeout=300)
    return {s.step: s.digest for s in Notes(folder).read()}


def together(notes: Notes, workers: int, within: float = START) -> set[str]:
    """Wait until exactly so many workers have shared each of three steps from now on; returns them."""
    since = time.time()

    def found() -> set[str]:
        steps: dict[int, list[Step]] = {}
        for one in notes.read():
            if one.time > since and one.slots:
                steps.setdefault(one.step, []).append(one)
        fit = [who for who in steps.values() if len(who) == workers and sum(s.slots for s in who) == SLOTS]
        return {s.worker for s in fit[-1]} if len(fit) >= 3 else set()

    return until(found, f"{workers} workers train together", within, 0.1)


def all_calm(notes: Notes, folder: Path) -> None:
    """Every step was completed, by no process twice, and left the calm run's state."""
    steps = notes.read()
    expected = calm(folder / "calm", max(s.step for s in steps) + 1)
    assert {(s.step, s.digest) for s in steps} == set(expected.items())
    assert len({(s.pid, s.step) for s in steps}) == len(steps)
