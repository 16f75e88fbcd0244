"""`reknit checkpoints save` works in both modes."""

from __future__ import annotations

import pytest

from harness.sandbox import Sandbox
from support.runs.probes import TRAINING, events, poll

WITH_STATE = """
import time
import reknit

for _ in reknit.State(value=0).loop(range(10**6)):
    time.sleep(0.05)
"""


@pytest.mark.parametrize(
    ("flags", "script"), [((), WITH_STATE), (("--ring",), TRAINING)], ids=["restart", "ring"]
)
def test_request_causes_a_checkpoint(sandbox: Sandbox, flags: tuple[str, ...], script: str) -> None:
    run = sandbox.start("run", *flags, "--job", "t", str(sandbox.script("train.py", script)))
    run.until("steps-done=" if flags else "State is saved to memory")
    poll(
        lambda: sandbox.start("checkpoints", "save", "--job", "t").wait() == 0,
        "an accepted request",
    )
    poll(lambda: events(sandbox, "t", "checkpoint.committed"), "the checkpoint")
