"""Both modes resume from checkpoints that were written by the code of version 0.2.0."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from support.launchers import Sandbox

DATA = Path(__file__).parents[3] / "support/data/checkpoint-0.2.0"


@pytest.mark.parametrize(("mode", "flag"), [("ring", "--ring"), ("restart", "--nproc-per-node=2")])
def test_resumed_run_reaches_the_weights_of_the_old_run(sandbox: Sandbox, mode: str, flag: str) -> None:
    """The comparison has a tolerance, because the old run may have used a different instruction set."""
    shutil.copytree(DATA / mode, sandbox.directory / "saved" / mode)
    shutil.copy(DATA / f"{mode}.py", sandbox.directory)
    flags = (flag, "--job", mode, "--checkpoint-dir", "saved", "--resume", "latest")
    sandbox.call("run", *flags, f"{mode}.py", "history.json", "0")
    history = json.loads((sandbox.directory / "history.json").read_text())
    assert list(map(int, history)) == list(range(7, 17))
    for name, expected in json.loads((DATA / f"{mode}.json").read_text())["16"].items():
        np.testing.assert_allclose(history["16"][name], expected, rtol=0, atol=1e-5)
