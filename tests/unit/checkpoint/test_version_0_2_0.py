"""`reknit.load` reads the checkpoints that both modes of version 0.2.0 have written."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from torch import nn

import reknit
from reknit.checkpoint.formats.weight_files import weight_files
from reknit.checkpoint.restore import read_checkpoint
from reknit.runtime.errors import StateError
from reknit.worker.ring.training import serialization
from reknit.worker.ring.training.tracked import Tracked
from reknit.worker.state.initial_state import initialize
from reknit.worker.state.items import Items

DATA = Path(__file__).parents[2] / "support/data/checkpoint-0.2.0"
[RING], [RESTART] = (DATA / "ring").iterdir(), (DATA / "restart").iterdir()


def test_ring_checkpoint_loads() -> None:
    state, expected = reknit.load(RING), json.loads((DATA / "ring.json").read_text())["6"]
    # Version 0.2.0 stored a layer that occurs twice under its first name only.
    expected = {name: values for name, values in expected.items() if not name.startswith("4.")}
    assert {name: tensor.tolist() for name, tensor in state["model"].items()} == expected
    assert state.keys() == {"model", "optimizer", "scheduler", "progress", "reknit"}
    assert (state["scheduler"]["last_epoch"], state["progress"]) == (6, {"seen": 6})


def test_restart_checkpoint_loads_and_initializes_a_model() -> None:
    state, expected = reknit.load(RESTART), json.loads((DATA / "restart.json").read_text())["6"]
    for name, values in expected.items():
        tensor = state["model"][name].flatten()
        assert tensor[:: 1 + len(tensor) // 8].tolist() == values
    assert state["seen"] == 6
    assert state["optimizer"]["state"][0]["momentum_buffer"].shape == (4, 1100)
    model = nn.Sequential(nn.Linear(1100, 4), nn.Dropout(0.1), nn.Linear(4, 1))
    initialize(Items({"model": model}), str(RESTART), weight_files(str(RESTART)).digest())
    torch.testing.assert_close(dict(model.state_dict()), state["model"], rtol=0, atol=0)


def test_ring_mode_does_not_resume_from_restart_mode() -> None:
    restored = read_checkpoint(RESTART)
    with pytest.raises(StateError, match="written in restart mode"):
        serialization.load(Tracked(), restored.layout, restored.memory)
