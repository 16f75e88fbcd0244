"""How runs end, and go on: scripts that people write, under the real launcher.

From public reports: huggingface/transformers#28544 (early stopping), Lightning-AI/pytorch-lightning#1455 (a SIGTERM
handler of the script's own) and #2940 (folds), sdatkinson/neural-amp-modeler#501 (Ctrl-C),
ourownstory/neural_prophet#828 (more epochs).
"""

from __future__ import annotations

import os
import re
import signal

import pytest

from support.agents import until
from support.launchers import Place

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HEAD = """
import hashlib, os, pathlib, signal, sys, time
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
x = torch.randn(240, 8)
data = TensorDataset(x, (x.sum(1) > 0).long())
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 2))
opt = torch.optim.SGD(model.parameters(), lr=0.1)
here = pathlib.Path.cwd()


def mark():
    state = b"".join(t.numpy().tobytes() for t in model.state_dict().values())
    return hashlib.sha256(state).hexdigest()[:12]
"""

# plain counters: best is 15 epochs after the beginning, and 8 epochs later it has waited long enough
EARLY = (
    HEAD
    + """
best, bad = float("inf"), 0
with reknit.join() as ring:
    ring.track(model=model, opt=opt)
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=60, seed=0):
        for a, b in step:
            time.sleep(0.02)
            died = here / "died"
            if step.index == 60 and ring.id == "n-1" and len(sys.argv) > 1 and not died.exists():
                died.touch()
                os.kill(os.getpid(), 9)
            step.backward(F.cross_entropy(model(a), b))
        opt.step()
        if step.ends_epoch:
            found = max(0.5, 2 - 0.1 * step.epoch)
            best, bad = (found, 0) if found < best else (best, bad + 1)
            if bad == 8:
                break
    print("END", ring.id, step.index, flush=True)
    if ring.lead:
        print("MARK", mark(), flush=True)
"""
)


def test_a_replaced_worker_does_not_change_when_a_run_stops_early(place: Place) -> None:
    script = str(place.script("early.py", EARLY))
    calm = place.call("run", "--job", "calm", "--node", "n", "--nproc-per-node", "2", script, within=120.0)
    ends = re.findall(r"END (\S+) (\d+)", calm.shown)
    assert sorted(ends) == [("n-0", "143"), ("n-1", "143")]
    [expected] = re.findall(r"MARK (\S+)", calm.shown)
    broken = place.call("run", "--job", "broken", "--node", "n", "--nproc-per-node", "3", script, "die", within=120.0)
    assert re.findall(r"MARK (\S+)", broken.shown) == [expected]
    assert {step for _, step in re.findall(r"END (\S+) (\d+)", broken.shown)} == {"143"}
    assert "completed: broken" in broken.shown
    assert place.json("checkpoints", "ls", "--job", "broken")[0]["step"] == 144


TOLD = (
    HEAD
    + """
told = []
signal.signal(signal.SIGTERM, lambda *_: told.append(1))
with reknit.join() as ring:
    ring.track(model=model, opt=opt)
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=50, seed=0):
        for a, b in step:
            time.sleep(0.02)
            step.backward(F.cross_entropy(model(a), b))
        opt.step()
        if step.index == 5:
            (here / ring.id).write_text(str(os.getpid()))
        if told and sys.argv[1] == "break":
            torch.save(model.state_dict(), "preempted.pt")
            break
    print("END", ring.id, step.index, flush=True)
"""
)


@pytest.mark.parametrize(("way", "told_by"), [("break", "scale"), ("go on", "scale"), ("break", "signal")])
def test_a_worker_whose_script_has_its_own_handler_leaves_alone(place: Place, way: str, told_by: str) -> None:
    script = str(place.script("told.py", TOLD))
    run = place.start("run", "--job", "t", "--node", "n", "--nproc-per-node", "3", script, way)
    files = [place.folder / f"n-{number}" for number in range(3)]
    until(lambda: all(file.exists() and file.read_text() for file in files), "all train", 60.0)
    pid = int(files[2].read_text())
    if told_by == "scale":
        place.call("scale", "2", "--job", "t")
    else:
        os.kill(pid, signal.SIGTERM)
    until(lambda: pid not in place.processes(), "it has left", 30.0)
    assert run.wait(120.0) == 0, run.shown
    ends = dict(re.findall(r"END (\S+) (\d+)", run.shown))
    assert (ends["n-0"], ends["n-1"]) == ("299", "299"), run.shown
    assert (place.folder / "preempted.pt").exists() == (way == "break")
    assert place.json("ledger", "verify", "--job", "t")["ok"]


ENOUGH = (
    HEAD
    + """
try:
    with reknit.join() as ring:
        ring.track(model=model, opt=opt)
        for step in ring.steps(data, micro_batch=10, slots=4, epochs=500, seed=0):
            for a, b in step:
                time.sleep(0.01)
                step.backward(F.cross_entropy(model(a), b))
            opt.step()
            if step.index == 10:
                (here / "going").touch()
except KeyboardInterrupt:
    print("good enough", flush=True)
if ring.lead:
    time.sleep(1.0)
    torch.save(model.state_dict(), "final.pt")
"""
)


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_after_ctrl_c_the_script_goes_on_behind_its_loop(place: Place, workers: int) -> None:
    script = str(place.script("enough.py", ENOUGH))
    run = place.start("run", "--job", "t", "--node", "n", "--nproc-per-node", str(workers), script)
    until((place.folder / "going").exists, "it trains", 60.0)
    run.signal(signal.SIGINT)
    assert run.wait() == 130, run.shown
    assert run.shown.count("good enough") == workers
    assert (place.folder / "final.pt").exists()
    assert "Traceback" not in run.shown


LONGER = (
    HEAD
    + """
epochs, micro_batch = int(sys.argv[1]), int(sys.argv[2])
cosine = torch.optim.lr_scheduler.CosineAnnealingLR(opt, T_max=60 // micro_batch * epochs)
with reknit.join() as ring:
    ring.track(model=model, opt=opt, cosine=cosine)
    for step in ring.steps(data, micro_batch=micro_batch, slots=4, epochs=epochs, seed=0):
        for a, b in step:
            step.backward(F.cross_entropy(model(a), b))
        opt.step(), cosine.step()
        if ring.lead:
            print("AT", step.index, cosine.T_max, flush=True)
"""
)


def test_more_epochs_and_other_batches(place: Place) -> None:
    script = str(place.script("longer.py", LONGER))

    def train(*args: str, code: int = 0) -> str:
        return place.call("run", "--job", "m", "--node", "n", *args, code=code).shown

    nothing = train("--resume", "latest", script, "2", "10", code=2)
    assert "there is nothing to resume" in nothing
    train(script, "2", "10")
    more = train("--resume", "latest", "--nproc-per-node", "3", script, "4", "10")
    assert re.findall(r"AT (\d+) (\d+)", more)[0] == ("12", "12"), "the scheduler keeps its saved length"
    assert "saved at step 12 of 12, and this run resumes at step 12 of 24" in more
    smaller = train("--resume", "latest", "--nproc-per-node", "2", script, "8", "5")
    assert re.findall(r"AT (\d+) (\d+)", smaller)[0] == ("48", "12"), smaller
    assert "saved at step 24 of 24, and this run resumes at step 48 of 96" in smaller
    assert place.json("ledger", "verify", "--job", "m")["ok"]
    other = train("--resume", "latest", script, "2", "10", code=1)
    assert "has 96 steps" in other


FOLDS = (
    HEAD
    + """
for fold in range(3):
    with reknit.join() as ring:
        ring.track(model=model, opt=opt)
        for step in ring.steps(data, micro_batch=10, slots=4, seed=fold):
            for a, b in step:
                step.backward(F.cross_entropy(model(a), b))
            opt.step()
        if ring.lead:
            print("FOLD", fold, flush=True)
"""
)


def test_a_second_training_is_refused_with_what_to_do(place: Place) -> None:
    script = str(place.script("folds.py", FOLDS))
    run = place.call("run", "--job", "t", "--node", "n", "--nproc-per-node", "2", script, code=1)
    assert re.findall(r"FOLD (\d)", run.shown) == ["0"]
    assert "reknit run --job fold$fold" in run.shown
