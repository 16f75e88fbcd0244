"""Scripts with a Trainer of another library's, whose workers die: what they leave is what one leaves alone."""

from __future__ import annotations

import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from support.frameworks import trainer_jobs
from support.launchers import WITHOUT_TORCH, Place

SCRIPTS = Path(trainer_jobs.__file__).parent


@pytest.mark.timeout(280)
def test_substitution_applies_to_trainers_created_indirectly(tmp_path: Path) -> None:
    script = str(SCRIPTS / "indirect_trainers.py")
    install = "from reknit.worker.integrations.substitution import install; install()"
    command = [sys.executable, "-c", f"{install}; import runpy; runpy.run_path({script!r}, run_name='__main__')"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "Differences from torchrun" in done.stderr
    assert "older name: pytorch_lightning.Trainer.fit would train a separate model" in done.stdout
    assert "fabric: lightning.fabric.Fabric.backward would train a separate model" in done.stdout
    assert "accelerate: accelerate.Accelerator.backward would train a separate model" in done.stdout
    assert "own loop: Own steps its optimizer in a loop of its own" in done.stdout
    assert "lightning: 4 steps in a ring of 1" in done.stdout
    assert "transformers: 1 call, 2 steps in a ring of 1" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.parametrize("kind", ["transformers", "lightning"])
def test_kills_at_drawn_moments(place: Place, kind: str) -> None:
    script, ends = SCRIPTS / f"{kind}_script.py", []
    # With --ring, the script uses the library's own Trainer.
    text = script.read_text().replace(f"from reknit.{kind} import", f"from {kind} import")
    # two processes with two batches each are one with four
    unchanged = place.script("train.py", re.sub(r"(accumulation_steps|grad_batches)=4", r"\1=2", text))
    env = place.env | {"OMP_NUM_THREADS": "1"}
    for workers in (0, 3):
        folder = place.folder / str(workers)
        folder.mkdir()
        if not workers:
            subprocess.run([sys.executable, str(script), str(folder), "20", "0"], env=env, check=True, timeout=100)
        else:
            flags = ("--ring", "--job", kind, "--node", "n", "--nproc-per-node", "3", "--slots", "2")
            run = place.start("run", *flags, str(unchanged), str(folder), "20", "0.5", env=env)
            trainer_jobs.kill_some(place, kind, run, kills=3, workers=3, chance=random.Random(kind))
            assert run.wait(120) == 0, run.shown
            assert "=4 instead of a world size of 2" in run.shown
            assert place.json("ledger", "verify", "--job", kind)["ok"]
        ends.append(torch.load(folder / "end"))
    trainer_jobs.assert_same(*ends)


@pytest.mark.parametrize("method", ["fit", "train_on_batch"])
def test_keras_is_rejected_when_ring_is_given(place: Place, method: str) -> None:
    place.script("keras.py", "class Model:\n    def fit(self): pass\n    def train_on_batch(self): pass")
    place.env |= WITHOUT_TORCH
    run = place.call("run", "--ring", str(place.script("s.py", f"import keras\nkeras.Model().{method}()")), code=1)
    assert f"keras.Model.{method} would train a separate model" in run.shown
    assert "Restart mode runs" in run.shown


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


@pytest.mark.timeout(280)
def test_import_selects_ring_mode_when_lightning_is_already_imported(place: Place) -> None:
    """The import also resets Lightning's cached rank, and the plain Trainer is rejected afterwards."""
    run = place.call("run", str(place.script("train.py", LATE_IMPORT)), code=1, within=200)
    assert "imported reknit.lightning" in run.shown
    assert "cached rank: 0" in run.shown
    assert "Trainer.fit would train a separate model" in run.shown


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.parametrize(
    ("library", "file"),
    [
        ("transformers", "checkpoint-4/trainer_state.json"),
        ("lightning", "epoch=1.ckpt"),
    ],
)
def test_a_checkpoint_that_the_lead_dies_in_is_written_by_the_next(place: Place, library: str, file: str) -> None:
    top, *parts = (SCRIPTS / "dies_saving.py").read_text().split("\n# ")
    script = place.script("train.py", f"{top}\n# {next(one for one in parts if one.startswith(library))}")
    (folder := place.folder / "out").mkdir()
    run = place.call("run", "--ring", "--nproc-per-node", "3", "--slots", "2", str(script), str(folder), within=200)
    assert (folder / "died").exists()
    assert (folder / file).exists(), run.shown
