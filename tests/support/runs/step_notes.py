"""A training script whose workers log a digest of their state after each step."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from harness.step_log import Step, StepLog
from harness.waiting import TIMEOUT, until

SLOTS = 8
SCRIPT = '''
"""Trains with batch norm, dropout, Adam and an incomplete last batch, and logs each step."""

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

directory = pathlib.Path(sys.argv[1])
pace = float(sys.argv[2])
epochs = int(sys.argv[3])
most = int(sys.argv[4])
torch.set_num_threads(1)
torch.manual_seed(0)
data = TensorDataset(torch.randn(499, 16), torch.randint(0, 4, (499,)))
layers = [nn.Linear(16, 256), nn.BatchNorm1d(256), nn.ReLU(), nn.Dropout(0.2)]
layers += [nn.Linear(256, 256), nn.ReLU()]
model = nn.Sequential(*layers, nn.Linear(256, 4))
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
go = directory / "go"


def digest():
    hasher = xxhash.xxh3_64()
    for state in [model.state_dict(), *optimizer.state.values()]:
        for name in sorted(state):
            hasher.update(state[name].detach().contiguous().numpy().tobytes())
    return hasher.hexdigest()


with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
    log = (directory / f"{ring.id}.{os.getpid()}.jsonl").open("a", buffering=1)
    for step in ring.steps(data, micro_batch=8, slots=8, epochs=epochs, seed=3):
        computed = 0
        for x, y in step:
            if pace and not go.exists():
                time.sleep(pace)
            step.backward(nn.functional.cross_entropy(model(x), y))
            computed += 1
        optimizer.step()
        line = {"step": step.index, "generation": step.generation, "time": time.time()}
        line |= {"pid": os.getpid(), "worker": ring.id, "slots": computed, "digest": digest()}
        log.write(json.dumps(line) + "\\n")
        if step.index + 1 == most:
            break
'''
STEPS_PER_EPOCH = 8
_baseline: dict[int, str] = {}
"""The digests of the longest failure-free run so far. They do not depend on its length."""


def baseline_digests(directory: Path, steps: int) -> dict[int, str]:
    """Run a single process without failures, and return the state digest after each of the first
    `steps` steps.
    """
    directory.mkdir(parents=True)
    script = directory / "train.py"
    script.write_text(SCRIPT)
    epochs = -(-steps // STEPS_PER_EPOCH)
    env = {k: v for k, v in os.environ.items() if not k.startswith("REKNIT_")}
    command = [sys.executable, str(script), str(directory), "0", str(epochs), str(steps)]
    subprocess.run(command, check=True, env=env | {"OMP_NUM_THREADS": "1"}, timeout=300)
    return {s.step: s.digest for s in StepLog(directory).read()}


def wait_until_training_together(
    step_log: StepLog, workers: int, within: float = TIMEOUT
) -> set[str]:
    """Wait until exactly `workers` workers have shared each of three new steps, and return their
    names.
    """
    since = time.time()

    def found() -> set[str]:
        steps: dict[int, list[Step]] = {}
        for record in step_log.read():
            if record.time > since and record.slots:
                steps.setdefault(record.step, []).append(record)
        shared = [
            records
            for records in steps.values()
            if len(records) == workers and sum(s.slots for s in records) == SLOTS
        ]
        return {s.worker for s in shared[-1]} if len(shared) >= 3 else set()

    return until(found, f"{workers} workers train together", within, 0.1)


def assert_matches_baseline(step_log: StepLog, directory: Path) -> None:
    """Assert that every step matches a failure-free run, and that no process completed a step
    twice.
    """
    steps = step_log.read()
    count = max(s.step for s in steps) + 1
    if count > len(_baseline):
        _baseline.update(baseline_digests(directory / "baseline", count))
    expected = {step: _baseline[step] for step in range(count)}
    assert {(s.step, s.digest) for s in steps} == set(expected.items())
    # Nodes with their own PID namespaces can have processes with the same PID.
    completions = Counter((s.worker, s.pid, s.step) for s in steps)
    repeated = [completion for completion, times in completions.items() if times > 1]
    assert not repeated, f"repeated (worker, PID, step): {repeated}"
