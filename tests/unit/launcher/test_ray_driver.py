"""Tests the driver in infra/ray with scripted actors. `tests/e2e/infra` has a real cluster."""

from __future__ import annotations

import runpy
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

PROGRAM = Path(__file__).parents[3] / "infra" / "ray" / "reknit_on_ray.py"


def test_actor_is_replaced_when_ray_kills_it_for_its_memory(monkeypatch, capsys) -> None:
    ray = MagicMock()
    for name in "RayActorError", "OutOfMemoryError":  # As in Ray, neither derives from the other.
        setattr(ray.exceptions, name, type(name, (Exception,), {}))
    ray.wait = lambda results, **_: (results, [])
    ray.get.side_effect = [ray.exceptions.OutOfMemoryError("low on memory"), (0, False)]
    monkeypatch.setitem(sys.modules, "ray", ray)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    program = runpy.run_path(str(PROGRAM))
    args = SimpleNamespace(job="j", nnodes="1", cpus=1, gpus=0, run=["train.py"])
    assert program["train"](args, b"", "", threading.Event()) == 0
    assert program["Node"].options.call_count == 2
    assert "low on memory" in capsys.readouterr().err
