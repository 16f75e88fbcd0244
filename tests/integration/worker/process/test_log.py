"""`reknit.log` with real tensors, on the CPU and on the fake accelerator."""

from __future__ import annotations

import os
import subprocess
import sys
import weakref
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import reknit
from reknit._utils.errors import UsageError
from reknit.events import MAX_METRICS
from reknit.worker.process import metrics

ON_DEVICE = """
import os, time
import torch
import reknit
from reknit.config.child_process_env import WORKER
from reknit.worker.process.metrics import recorder
from support.fake_device import counters

loss = torch.ones((), device="fake")
reknit.log(outside_reknit_run=loss)
assert not counters["to_host"]

os.environ[WORKER] = "set"
started = time.monotonic()
reknit.log(loss=loss)
loss.add_(1)
recorder.poll()
assert not recorder.latest(), "the copy is not complete yet"
recorder.poll()
assert recorder.latest()["loss"].value == 1.0
for _ in range(1000):
    reknit.log(loss=loss)
assert counters["to_host"] <= loss.nbytes * (1 + time.monotonic() - started)
while recorder.latest()["loss"].value != 2.0:
    reknit.log(loss=loss)
assert not counters["syncs"]
"""


@pytest.fixture(autouse=True)
def recorder(monkeypatch: pytest.MonkeyPatch) -> metrics.Recorder:
    monkeypatch.setattr(metrics, "recorder", metrics.Recorder())
    return metrics.recorder


@pytest.mark.filterwarnings("error")
def test_log_accepts_scalars_and_keeps_no_tensor(recorder: metrics.Recorder) -> None:
    loss = torch.ones(1, requires_grad=True) * 2
    reknit.log(a=1, b=np.float32(0.5), c=loss, d=torch.tensor(3, dtype=torch.bfloat16))
    reference = weakref.ref(loss)
    del loss
    assert reference() is None
    assert recorder.take_new() == {"a": 1.0, "b": 0.5, "c": 2.0, "d": 3.0}
    reknit.log(a=1)
    assert recorder.take_new() == {"a": 1.0}


@pytest.mark.parametrize(
    "value", ["1", None, torch.ones(2), torch.tensor(1j), torch.ones(1, device="meta")]
)
def test_log_rejects_other_values_and_frameworks_skip_them(
    recorder: metrics.Recorder, value: Any
) -> None:
    with pytest.raises(UsageError, match="the metric 'bad'"):
        reknit.log(bad=value)
    metrics.log_scalars({"bad": value, "good": 1})
    assert recorder.take_new() == {"good": 1.0}


def test_number_of_metrics_is_bounded(recorder: metrics.Recorder) -> None:
    reknit.log(**{f"metric_{number}": number for number in range(1000)})
    recorder.record("loss", 2.0)
    assert len(recorder.latest()) == MAX_METRICS
    assert recorder.latest()["loss"].value == 2.0


@pytest.mark.slow
def test_log_does_not_synchronize_the_device() -> None:
    path = os.pathsep.join([str(Path(__file__).parents[3]), *sys.path])
    subprocess.run(
        [sys.executable, "-c", ON_DEVICE],
        env=os.environ | {"PYTHONPATH": path},
        check=True,
        timeout=300,
    )
