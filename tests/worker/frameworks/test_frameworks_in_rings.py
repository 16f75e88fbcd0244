"""Scripts with a Trainer of another library's, whose workers die: what they leave is what one leaves alone."""

from __future__ import annotations

import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from support import steered_jobs
from support.launchers import WITHOUT_TORCH, Place

SCRIPTS = Path(steered_jobs.__file__).parent / "frameworks"


@pytest.mark.timeout(280)
def test_a_trainer_is_served_or_refused_however_it_was_come_by(tmp_path: Path) -> None:
    script = str(SCRIPTS / "indirect_trainers.py")
    serve = f"from reknit.worker.frameworks.unchanged_script import serve; serve({script!r})"
    command = [sys.executable, "-c", f"{serve}; import runpy; runpy.run_path({script!r}, run_name='__main__')"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "an optimizer steps outside of the ring" in done.stderr
    assert "older name: with pytorch_lightning.Trainer.fit each worker would train a model of its own" in done.stdout
    assert "fabric: with lightning.fabric.Fabric.backward each worker" in done.stdout
    assert "own loop: Own steps its optimizer in a loop of its own" in done.stdout
    assert "lightning: 4 steps in a ring of 1" in done.stdout
    assert "transformers: 1 call, 2 steps in a ring of 1" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.parametrize("kind", ["transformers", "lightning"])
def test_kills_at_drawn_moments(place: Place, kind: str) -> None:
    script, ends = SCRIPTS / f"{kind}_script.py", []
    # under `reknit run` not even this line need be changed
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
            flags = ("--job", kind, "--node", "n", "--nproc-per-node", "3", "--slots", "2")
            run = place.start("run", *flags, str(unchanged), str(folder), "20", "0.5", env=env)
            steered_jobs.kill_some(place, kind, run, kills=3, workers=3, chance=random.Random(kind))
            assert run.wait(120) == 0, run.shown
            assert "outside of the ring" not in run.shown
            assert "2 processes, as under torchrun, whoever is alive; a step: 4 batches of the loader" in run.shown
            assert place.json("ledger", "verify", "--job", kind)["ok"]
        ends.append(torch.load(folder / "end"))
    steered_jobs.assert_same(*ends)


@pytest.mark.parametrize(
    ("call", "said"),
    [("fit", "Keras runs on jax"), ("train_on_batch", "with keras.Model.train_on_batch each worker would train")],
)
def test_keras_without_the_ring_is_refused_with_what_to_do_instead(place: Place, call: str, said: str) -> None:
    # no other backend is among what the tests install
    methods = "def fit(self): pass\n    def train_on_batch(self): pass"
    place.script("keras.py", f"class Model:\n    {methods}\nclass backend:\n    def backend(): return 'jax'")
    place.env |= WITHOUT_TORCH
    run = place.call("run", str(place.script("s.py", f"import keras\nkeras.Model().{call}()")), code=1)
    assert said in run.shown
    assert ("KERAS_BACKEND=torch" if call == "fit" else "call model.fit") in run.shown


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.parametrize(
    ("library", "file"),
    [
        ("transformers", "checkpoint-4/trainer_state.json"),
        ("lightning", "epoch=1.ckpt"),
        ("accelerate", "1/optimizer.bin"),
    ],
)
def test_a_checkpoint_that_the_lead_dies_in_is_written_by_the_next(place: Place, library: str, file: str) -> None:
    top, *parts = (SCRIPTS / "dies_saving.py").read_text().split("\n# ")
    script = place.script("train.py", f"{top}\n# {next(one for one in parts if one.startswith(library))}")
    (folder := place.folder / "out").mkdir()
    run = place.call("run", "--nproc-per-node", "3", "--slots", "2", str(script), str(folder), within=200)
    assert (folder / "died").exists()
    assert (folder / file).exists(), run.shown
