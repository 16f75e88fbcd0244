"""Small scripts for end-to-end tests, and functions that inspect a job through the command line."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import Any, TypeVar

from harness.events import job_events
from harness.sandbox import Command, Sandbox, until_or_exit
from harness.waiting import TIMEOUT, until

T = TypeVar("T")


STARTED = "script-started"
GATED = f"""
import pathlib, sys, time
print("{STARTED}", flush=True)
while not pathlib.Path("gate").exists():
    time.sleep(0.05)
"""
"""A script without torch that runs until the file ``gate`` exists."""

GATED_RING = f"""{GATED}
import reknit
for _ in reknit.lease("work", [0]):
    pass
"""
"""``GATED`` for ``--ring``, where a script must join the ring or lease a shard before it exits."""

TRAINING = """
import pathlib, sys, time
import torch
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
epochs = int(sys.argv[1]) if len(sys.argv) > 1 else 100_000
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=4, slots=4, epochs=epochs, seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        print(f"steps-done={step.index + 1}", flush=True)
        if not pathlib.Path("gate").exists():
            time.sleep(0.1)
print(f"weights={model.weight.detach().numpy().tobytes().hex()}", flush=True)
"""
"""A ring mode script with four steps per epoch, which are slow until ``gate`` exists.

Optional argument: epochs.
"""

SLOW_TRAINING = TRAINING.replace("time.sleep(0.1)", "time.sleep(0.5)")
"""``TRAINING`` with two steps per second, which saves CPU time while a test runs many commands."""


def poll(condition: Callable[[], T | None], what: str) -> T:
    """Wait for a condition that is expensive to evaluate, such as one that runs a command.

    Return its value.
    """
    return until(condition, what, TIMEOUT, every=0.5)


def events(sandbox: Sandbox, job: str, kind: str) -> list[dict[str, Any]]:
    """Return the job's events of one kind, each with its ``seq`` and ``time`` in the event log."""
    rows = job_events(sandbox, job).rows(kind)
    return [row["event"] | {"seq": row["seq"], "time": row["time"]} for row in rows]


def members(sandbox: Sandbox, job: str) -> dict[str, dict[str, Any]]:
    """Return the current members by worker name."""
    world = sandbox.json("status", "--membership", "--job", job)
    return {member["worker"]: member for member in world["members"]} if world else {}


def committed_steps(sandbox: Sandbox, job: str) -> int:
    return int(sandbox.json("status", "--job", job)["progress"]["committed"])


def latest_checkpoint_step(sandbox: Sandbox, job: str) -> int:
    """Return the step of the job's latest checkpoint, or -1 if it has none."""
    rows = sandbox.json("checkpoints", "ls", "--job", job)
    return int(rows[0]["step"]) if rows else -1


def wait_for_scripts(run: Command, count: int = 1) -> None:
    """Wait until a launcher has started ``GATED`` this many times."""
    _wait_for_output(run, lambda: sum(line.count(STARTED) for line in run.out) >= count)


def steps_done(run: Command) -> int:
    """Return the highest number of steps that a launcher's workers of ``TRAINING`` have printed."""
    return max(map(int, re.findall(r"steps-done=(\d+)", run.shown)), default=0)


def wait_for_steps(run: Command, count: int = 1) -> None:
    """Wait until a launcher's workers of ``TRAINING`` have completed this many more steps."""
    target = steps_done(run) + count
    _wait_for_output(run, lambda: steps_done(run) >= target)


def _wait_for_output(run: Command, condition: Callable[[], bool]) -> None:
    with contextlib.suppress(AssertionError):
        until_or_exit([run], condition, "the script's output")
    assert condition(), run.shown
