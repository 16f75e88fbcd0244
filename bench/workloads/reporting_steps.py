"""The script of `bench/reporting.py`.

Its arguments are the steps per round and the number of rounds.
"""

import json
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch

import reknit
from reknit.worker.process.metrics import recorder
from reknit.worker.process.step_counter import StepCounter
from reknit.worker.state.coordinator import publish_step
from reknit.worker.state.tensors.device_queue import DeviceQueue

STEPS, ROUNDS = map(int, sys.argv[1:])
loss, norm = torch.ones((), requires_grad=True) * 2, torch.ones(())


def published(steps: int) -> Iterator[int]:
    """Count steps with only the part of `state.loop()` that reports them."""
    counter = StepCounter()
    queue = DeviceQueue(counter.store)
    for step in range(steps):
        yield step
        publish_step(counter, queue, step + 1)


def microseconds_per_step(steps: Iterable[int]) -> list[float]:
    """Log metrics in each step, and return the mean duration of a step in each round."""
    starts = []
    for step in steps:
        if step % STEPS == 0:
            starts.append(time.perf_counter())
        reknit.log(loss=loss, grad_norm=norm, learning_rate=1e-3)
    assert recorder.latest()["loss"].step == STEPS * ROUNDS
    return [round((starts[i + 1] - starts[i]) / STEPS * 1e6, 2) for i in range(ROUNDS)]


result = {
    "reporting_us": microseconds_per_step(published(STEPS * ROUNDS + 1)),
    "whole_state_step_us": microseconds_per_step(reknit.State().loop(range(STEPS * ROUNDS + 1))),
}
Path("result.json").write_text(json.dumps(result))
