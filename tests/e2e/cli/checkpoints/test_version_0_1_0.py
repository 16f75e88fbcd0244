"""A run resumes from a checkpoint that was written by the code of version 0.1.0."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np

from support.launchers import Sandbox

DATA = Path(__file__).parents[3] / "support/data/checkpoint-0.1.0"


def test_resumed_run_reaches_the_weights_of_the_old_run(sandbox: Sandbox) -> None:
    """The comparison has a tolerance, because the old run may have used a different instruction set."""
    shutil.copytree(DATA / "old", sandbox.directory / "saved/old")
    shutil.copy(DATA / "train.py", sandbox.directory)
    flags = ("--job", "old", "--checkpoint-dir", "saved", "--resume", "latest")
    sandbox.call("run", "--ring", *flags, "train.py", "history.json", "0")
    history = json.loads((sandbox.directory / "history.json").read_text())
    assert list(map(int, history)) == list(range(7, 17))
    for name, expected in json.loads((DATA / "weights.json").read_text())["16"].items():
        np.testing.assert_allclose(history["16"][name], expected, rtol=0, atol=1e-5)
