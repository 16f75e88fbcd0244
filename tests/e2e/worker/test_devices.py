"""Tests for the device of a rank that selects ring mode while its script is running."""

from __future__ import annotations

from support.launchers import Sandbox

SCRIPT = """
import sys
from pathlib import Path
from unittest import mock

import torch

from reknit import join

with (
    mock.patch("torch.accelerator.current_accelerator", return_value=torch.device("cuda")),
    mock.patch("torch.accelerator.set_device_index") as set_device_index,
    mock.patch("torch.cuda.device_count", return_value=8),
    mock.patch("torch.cuda.is_available", return_value=True),
    mock.patch("torch.cuda.is_initialized", return_value=sys.argv[1] == "used"),
):
    ring = join()
    Path(f"{ring.device}.device").write_text(str(set_device_index.call_args.args[0]))

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
with ring:
    ring.track(model=model)
    for step in ring.steps(torch.utils.data.TensorDataset(torch.ones(4, 1)), micro_batch=1, slots=2):
        for (x,) in step:
            step.backward(model(x).sum())
"""


def test_join_makes_leased_device_current(sandbox: Sandbox) -> None:
    sandbox.call("run", "--nproc-per-node", "2", str(sandbox.script("train.py", SCRIPT)), "unused")
    found = {path.stem: path.read_text() for path in sandbox.directory.glob("*.device")}
    assert found == {"cuda:0": "0", "cuda:1": "1"}


def test_join_fails_when_script_has_used_one_of_several_devices(sandbox: Sandbox) -> None:
    run = sandbox.call("run", str(sandbox.script("train.py", SCRIPT)), "used", code=1)
    assert "MixedModesError" in run.shown
    assert not list(sandbox.directory.glob("*.device"))
