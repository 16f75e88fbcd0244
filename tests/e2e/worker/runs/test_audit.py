"""Real jobs whose workers do not agree: each is found by name, and the weights are those of a run without the fault."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.launchers import Place

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

# 20 steps an epoch. The second argument says what is wrong, with worker n-1 or with all; `died` is written once.
SCRIPT = """
import os, pathlib, sys, time
import numpy as np, torch
from torch.nn import functional as F
import reknit
import rate

torch.manual_seed(0)
x = torch.randn(480, 6)
fault = sys.argv[1]
class Rows:
    def __init__(self):
        self.order, self.rng = list(range(480)), np.random.default_rng(0)
    def __len__(self):
        return 480
    def __getitem__(self, i):
        i = self.order[i]
        noise = 0.1 * self.rng.standard_normal(6).astype("float32") if fault == "noise" else 0
        return x[i] + noise, x[i].sum() > 0
rows = Rows()
own = np.random.default_rng(0)
torch.manual_seed(1)
layers = torch.nn.Linear(6, 12), torch.nn.BatchNorm1d(12), torch.nn.Dropout(0.2), torch.nn.Linear(12, 2)
model = torch.nn.Sequential(*layers)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with reknit.join() as ring:
    me = ring.id == "n-1"
    if me and fault == "swapped":
        rows.order[7], rows.order[400] = 400, 7
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(rows, micro_batch=6, slots=4, epochs=int(sys.argv[2]), seed=0):
        if me and fault == "reordered" and step.index == 1:
            rows.order.reverse()
        for a, b in step:
            if me and fault == "machine":
                a.view(torch.int32)[0, 0] ^= 1 << 8
            if fault == "unseeded":
                a += 0.01 * float(own.random())
            if fault == "edited":
                time.sleep(0.01)
                if me and step.index == 6 and not pathlib.Path("died").exists():
                    pathlib.Path("died").touch()
                    pathlib.Path("rate.py").write_text("by = 3.0")
                    pathlib.Path(__file__).write_text("def (")
                    os.kill(os.getpid(), 9)
            step.backward(F.cross_entropy(model(a), b.long()) * rate.by)
        optimizer.step()
    if ring.lead:
        print("W", sum(p.double().sum() for p in model.state_dict().values()).item().hex(), flush=True)
"""


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    place = Place(tmp_path)
    place.script("rate.py", "by = 1.0")
    try:
        yield place
    finally:
        place.clean()


def alone(place: Place, fault: str, epochs: int) -> list[str]:
    """What the script gives without a launcher: there nobody has the fault of one worker."""
    env = place.env | {"OMP_NUM_THREADS": "1"}
    command = [sys.executable, str(place.script("train.py", SCRIPT)), fault, str(epochs)]
    done = subprocess.run(command, env=env, cwd=place.folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return weights(done.stdout)


def weights(text: str) -> list[str]:
    return re.findall(r"W (\S+)", text)


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        (
            "swapped",
            "its data or labels differ from those of n-{right}: samples 7, 400 of the dataset hold other content there",
        ),
        ("reordered", "the data or labels of n-1 differ from those of"),
        ("machine", "n-1 computes another gradient than"),
    ],
)
def test_a_worker_that_is_not_like_the_others_is_put_out_by_name(place: Place, fault: str, said: str) -> None:
    run = place.start(
        *("run", "--job", "t", "--node", "n", "--nproc-per-node", "3"),
        str(place.script("train.py", SCRIPT)),
        fault,
        "1",
    )
    assert run.wait(150.0) == 0, run.shown
    # of the others, whoever came first speaks for both
    assert any(f"n-1 is refused by the job: {said.format(right=n)}" in run.shown for n in (0, 2)), run.shown
    assert weights(run.shown) == alone(place, fault, 1)
    refused = [e["event"] for e in place.json("events", "--job", "t") if e["event"]["kind"] == "world.refused"]
    assert [e["worker"] for e in refused] == ["n-1"]


def test_a_generator_of_the_datasets_own_makes_no_difference(place: Place) -> None:
    run = place.start(
        *("run", "--job", "t", "--node", "n", "--nproc-per-node", "2"),
        str(place.script("train.py", SCRIPT)),
        "noise",
        "1",
    )
    assert run.wait(150.0) == 0, run.shown
    assert weights(run.shown) == alone(place, "noise", 1)
    assert "reproducible" not in run.shown
    proof = place.json("ledger", "verify", "--job", "t")
    assert proof["compared"] == 4, "two workers in each of the first two steps"


def test_one_of_the_scripts_own_is_named_and_nobody_is_put_out(place: Place) -> None:
    run = place.start(
        *("run", "--job", "t", "--node", "n", "--nproc-per-node", "2"),
        *(str(place.script("train.py", SCRIPT)), "unseeded", "1"),
    )
    assert run.wait(150.0) == 0, run.shown
    assert "the run is not exact: gradients are not reproducible" in run.shown
    assert "the script's own (numpy.random.Generator)" in run.shown
    assert place.json("status", "--job", "t")["inexact"].keys() == {""}
    assert "refused" not in run.shown


def test_a_script_that_is_edited_changes_nothing(place: Place) -> None:
    expected = alone(place, "none", 8)
    run = place.start(
        *("run", "--job", "t", "--node", "n", "--nproc-per-node", "3"),
        *(str(place.script("train.py", SCRIPT)), "edited", "8"),
    )
    assert run.wait(200.0) == 0, run.shown
    assert "train.py has changed since the run began: this worker runs it as it was" in run.shown
    assert weights(run.shown) == expected
    assert "diverged" not in run.shown
    assert "SyntaxError" not in run.shown


def test_sets_of_words_have_one_order_on_all_nodes(place: Place) -> None:
    script = place.script(
        "words.py", "import reknit\nprint('WORDS', *set('red green blue cyan pink gold grey'.split()), flush=True)"
    )
    shown = [
        place.call("run", "--job", job, "--nproc-per-node", "1", str(script), within=90.0).shown for job in ("a", "b")
    ]
    first, second = (re.findall(r"WORDS (.*)", text) for text in shown)
    assert first == second != []
