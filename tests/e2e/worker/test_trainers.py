"""The Trainers of transformers and Lightning in ring mode jobs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch

from support.job_events import JobEvents
from support.launchers import WITHOUT_TORCH, Sandbox
from support.ring_jobs import JOB, finish, run_alone, start_ring

SCRIPTS = Path(__file__).parents[2] / "support" / "frameworks"


@pytest.mark.parametrize(
    ("library", "checkpoint"), [("transformers", "checkpoint-8/trainer_state.json"), ("lightning", "epoch=1.ckpt")]
)
def test_trainer_matches_plain_run_when_main_process_dies_during_save(
    sandbox: Sandbox, library: str, checkpoint: str
) -> None:
    """The next main process writes the checkpoint, and the replacement receives the state of the callbacks."""
    script = SCRIPTS / f"{library}_script.py"
    run_alone(sandbox, script, "expected")
    # With --ring, the script uses the library's own Trainer. Two workers with two batches each equal one with four.
    text = script.read_text().replace(f"from reknit.{library} import", f"from {library} import")
    unchanged = sandbox.script("train.py", re.sub(r"(accumulation_steps|grad_batches)=4", r"\1=2", text))
    finish(start_ring(sandbox, 2, unchanged, "actual", DIE_DURING_SAVE="1"))

    assert (sandbox.directory / "died").exists()
    assert (sandbox.directory / "actual" / checkpoint).exists()
    assert JobEvents(sandbox, JOB).of("worker.caught_up")
    assert sandbox.json("ledger", "verify", "--job", JOB)["ok"]
    actual, expected = (torch.load(sandbox.directory / name / "end") for name in ("actual", "expected"))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


def test_keras_is_rejected_when_ring_is_given(sandbox: Sandbox) -> None:
    sandbox.script("keras.py", "class Model:\n    def fit(self): pass\n    def train_on_batch(self): pass")
    node = start_ring(sandbox, 1, sandbox.script("train.py", "import keras\nkeras.Model().fit()"), **WITHOUT_TORCH)
    finish(node, code=1)
    assert "keras.Model.fit" in node.shown
    assert JobEvents(sandbox, JOB).of("worker.failed", error_type="UnsupportedInRingMode")


LATE_IMPORT = """
import os
from reknit.worker.process import mode

def convert(reason):
    print(reason)
    del os.environ["RANK"], os.environ["LOCAL_RANK"]

os.environ.update(RANK="1", LOCAL_RANK="1")
mode.on_select_ring(convert)
import lightning
from lightning.pytorch.utilities import rank_zero_only

assert rank_zero_only.rank == 1
import reknit.lightning

print("cached rank:", rank_zero_only.rank)
lightning.Trainer(accelerator="cpu", barebones=True).fit(lightning.LightningModule())
"""


def test_import_selects_ring_mode_when_lightning_is_already_imported(sandbox: Sandbox) -> None:
    """The import also resets Lightning's cached rank, and the plain Trainer is rejected afterwards."""
    run = sandbox.call("run", str(sandbox.script("train.py", LATE_IMPORT)), code=1)
    assert "reknit.lightning" in run.out[0]
    assert "cached rank: 0" in run.shown
    assert "UnsupportedInRingMode" in run.shown
