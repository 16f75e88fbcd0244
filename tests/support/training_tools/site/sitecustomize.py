"""Records the samples of a transformers Trainer and injects faults, without an edit of the tool.

Each rank appends `[step, samples]` to `$RECORDS/rank-RANK` for each batch. A fault is a file in
that directory, which the affected rank removes at the start of the step:

    kill-STEP-RANK   The rank kills itself.
    pause-STEP-RANK  The rank creates the file `paused`, and waits until the test removes it.
    kill-STEP-main   The Trainer's main process kills itself.

After each step, each process appends `[step, pid]` to `$RECORDS/steps`.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import wrapt

if os.environ.get("WITHOUT_TRITON"):
    sys.modules["triton"] = None


def kill_if_requested(step, rank):
    if (kill := Path(os.environ["RECORDS"], f"kill-{step}-{rank}")).exists():
        kill.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def before_batch(step, samples):
    records, rank = Path(os.environ["RECORDS"]), os.environ.get("RANK", "0")
    kill_if_requested(step, rank)
    if (pause := records / f"pause-{step}-{rank}").exists():
        paused = pause.rename(records / "paused")
        while paused.exists():
            time.sleep(0.01)
    with (records / f"rank-{rank}").open("a") as file:
        file.write(json.dumps([step, samples]) + "\n")


def training_step(original, trainer, args, kwargs):
    rows = args[1]["input_ids"].tolist()
    without_padding = [[token for token in row if token != 0] for row in rows]
    before_batch(trainer.state.global_step + 1, without_padding)
    return original(*args, **kwargs)


def call_event(original, _, args, kwargs):
    event, _, state, *_ = args
    if event == "on_step_begin" and state.is_world_process_zero:
        kill_if_requested(state.global_step + 1, "main")
    if event == "on_step_end":
        with Path(os.environ["RECORDS"], "steps").open("a") as file:
            file.write(json.dumps([state.global_step, os.getpid()]) + "\n")
    return original(*args, **kwargs)


@wrapt.when_imported("transformers.trainer")
def wrap_trainer(module):
    wrapt.wrap_function_wrapper(module, "Trainer.training_step", training_step)
    wrapt.wrap_function_wrapper(module, "CallbackHandler.call_event", call_event)
