"""Before the first step: once a machine, names and chance that all workers of a run share, and who leads."""

from __future__ import annotations

import random
from pathlib import Path

import numpy as np
import pytest
import torch

import reknit
from reknit.runtime.errors import UsageError
from reknit.worker.training.once_per_machine import once
from support.launchers import Place
from support.scripts.preparing import prepare
from support.worker_group import server


def test_one_does_it_and_the_next_if_it_dies_in_the_middle(tmp_path: Path) -> None:
    workers = [server().Process(target=prepare, args=(str(tmp_path),), daemon=True) for _ in range(4)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(60.0)
    assert sorted(worker.exitcode or 0 for worker in workers) == [-9, 0, 0, 0]
    assert len(list(tmp_path.glob("began-*"))) == 2
    assert [path.read_text() for path in tmp_path.glob("read-*")] == ["first half, second half"] * 3


def test_who_raises_leaves_it_to_the_next(tmp_path: Path) -> None:
    def fails() -> None:
        with once("x", str(tmp_path)) as mine:
            assert mine
            raise RuntimeError("no space")

    for _ in range(2):
        with pytest.raises(RuntimeError, match="no space"):
            fails()
    with once("x", str(tmp_path)) as mine, once("y", str(tmp_path)) as other:
        assert mine
        assert other
    with once("x", str(tmp_path)) as mine:
        assert not mine


def test_what_is_drawn_there_changes_no_other_draw(tmp_path: Path) -> None:
    def draws() -> tuple[float, float, float]:
        return float(torch.rand(())), float(np.random.rand()), random.random()

    def after(name: str) -> tuple[float, float, float]:
        torch.manual_seed(0)
        np.random.seed(0)
        random.seed(0)
        with once(name, str(tmp_path)) as mine:
            if mine:
                draws()
        return draws()

    assert after("x") == after("x")


def test_nobody_leads_before_the_first_step() -> None:
    with reknit.join() as ring:
        with pytest.raises(UsageError, match="nobody is the lead yet"):
            print(ring.lead)
        with pytest.raises(UsageError, match="it is not known yet"):
            print(ring.size)
        ring.track(model=torch.nn.Linear(1, 1))
        for _ in ring.steps([0, 1], micro_batch=1, slots=2):
            assert ring.lead
            break


def test_alone_there_are_names_too() -> None:
    with reknit.join() as ring:
        assert ring.job == "solo"
        assert ring.run == ring.run != ""
        for _ in range(2):
            with ring.once("x") as mine:
                assert mine


SCRIPT = """
import os, random, signal, sys, time
from pathlib import Path
import numpy, torch, torch.nn.functional as F
from torch.utils.data import TensorDataset
import reknit

def drawn():
    return f"{random.random()} {numpy.random.rand()} {float(torch.rand(()))}"

first = drawn()                                       # nobody has seeded anything
x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with reknit.join() as ring:
    print("NAME", ring.job, ring.run, first, flush=True)
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(TensorDataset(x, (x.sum(1) > 0).long()), micro_batch=4, slots=4, epochs=int(sys.argv[1])):
        before = drawn()
        for a, b in step:
            if step.index == 6 and ring.id == "n-1" and not Path("died").exists():
                Path("died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
        if step.index > 6 and ring.size < 2:
            time.sleep(0.2)                           # until the other one is back
        print("STEP", step.index, before, drawn(), flush=True)
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_names_and_chance_are_the_same_for_late_workers_and_after_a_resume(place: Place) -> None:
    """Also what the script draws without a seed, at its top and around the loop of each step."""
    script = str(place.script("train.py", SCRIPT))
    said: list[str] = []
    for flags, epochs in (("--checkpoint-every-steps", "40"), "30"), (("--resume", "latest"), "32"):
        run = place.start("run", "--job", "t", "--node", "n", "--nproc-per-node", "2", *flags, script, epochs)
        assert run.wait(120.0) == 0, run.shown
        said += run.shown.splitlines()
    names = [line[line.index("NAME") :] for line in said if "NAME" in line]
    assert len(names) >= 5, "two workers twice, and one that was replaced"
    assert len(set(names)) == 1, names
    steps = {line[line.index("STEP") :] for line in said if "STEP" in line}
    assert len(steps) == 128, sorted(steps)
    place.nothing_left()
