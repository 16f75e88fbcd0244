"""Kills a rank of a restart mode script at a fixed step, and reports the result of each rank."""

import json
import os
import signal
from pathlib import Path

from workload import digest

RANK = int(os.environ["RANK"])
RESTARTS = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
completed_steps = 0


def step_completed():
    """Count a step. In the first attempt, rank 1 kills itself after step number KILL_AT."""
    global completed_steps  # noqa: PLW0603
    completed_steps += 1
    if (RANK, RESTARTS, completed_steps) == (1, 0, int(os.environ.get("KILL_AT", "0"))):
        os.kill(os.getpid(), signal.SIGKILL)


def report(model):
    result = {"digest": digest(model.state_dict()), "restarts": RESTARTS, "steps": completed_steps}
    Path(f"result-{RANK}.json").write_text(json.dumps(result))
