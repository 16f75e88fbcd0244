"""Scripts that do something a little unusual: the same weights alone and with 1 to 3 workers, or the same refusal.

What needs a signal, a second run or an odd room is in `test_ends_of_runs.py`, `test_audit.py` and
`test_odd_environments.py`.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.launchers import Command, Place

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

BEGIN = """
import hashlib, os, pathlib
import numpy as np, torch, torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, TensorDataset, default_collate
import reknit

torch.manual_seed(0)
X = torch.randn(240, 8)
Y = (X.sum(1) > 0).long()
ROWS = TensorDataset(X, Y)
model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def mark():
    return hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:12]

with reknit.join() as ring:
"""

# https://github.com/microsoft/Graphormer/issues/101: a collate function that leaves out what cannot be used
FILTERED = """
    class Photos(Dataset):
        __len__ = lambda self: 240
        __getitem__ = lambda self, i: None if i % 5 == 0 or i < 40 else ROWS[i]

    ring.track(model=model, optimizer=optimizer)
    keep = lambda many: default_collate([one for one in many if one is not None])
    for step in ring.steps(Photos(), micro_batch=2, slots=4, epochs=2, seed=0, collate=keep):
        for a, b in step:
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/pytorch/pytorch/issues/30439: L-BFGS goes through its batch several times
LBFGS = """
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=6, line_search_fn="strong_wolfe")
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=60, slots=4, epochs=6, seed=0):
        def closure():
            optimizer.zero_grad()
            for a, b in step:
                step.backward(F.cross_entropy(model(a), b))
            return torch.tensor(step.loss)
        optimizer.step(closure)
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/Lightning-AI/pytorch-lightning/issues/20340: the backbone is trained from the second epoch on
UNFROZEN = """
    body, head = model[0], model[2]
    body.requires_grad_(False)
    optimizer = torch.optim.SGD([{"params": body.parameters(), "lr": 0.0}, {"params": head.parameters()}], lr=0.1)
    ring.track(model=model, optimizer=optimizer)
    before = body.weight.detach().clone()
    for step in ring.steps(ROWS, micro_batch=8, slots=4, epochs=2, seed=0):
        if step.epoch == 1 and not body.weight.requires_grad:
            assert torch.equal(body.weight, before)
            body.requires_grad_(True)
            optimizer.param_groups[0]["lr"] = 0.1
        for a, b in step:
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
    assert not torch.equal(body.weight, before)
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/lucidrains/CoCa-pytorch/issues/17: a mask that grows with the longest text
# https://github.com/huggingface/transformers/pull/34191: a loss that is the mean over tokens
TEXTS = """
    class Past(nn.Module):
        def __init__(self):
            super().__init__()
            self.words, self.out = nn.Embedding(50, 16), nn.Linear(16, 50)
            self.register_buffer("mask", torch.ones(4, 4).tril(), persistent=False)

        def forward(self, ids):
            n = ids.shape[1]
            if n > len(self.mask):
                self.mask = torch.ones(n, n).tril()
            seen = self.mask[:n, :n]
            return self.out(seen / seen.sum(1, keepdim=True) @ self.words(ids))

    texts = [torch.arange(3 + i * 7 % 20) for i in range(240)]
    pad = lambda many: nn.utils.rnn.pad_sequence(many, batch_first=True, padding_value=-100)
    model = Past()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    ring.track(model=model, optimizer=optimizer)
    loss_of = lambda ids: F.cross_entropy(model(ids[:, :-1].clamp(min=0)).transpose(1, 2), ids[:, 1:])
    for step in ring.steps(texts, micro_batch=4, slots=4, epochs=2, seed=0, collate=pad):
        batches = {}  # one may be computed once more, to compare
        for ids in step:
            batches[str(ids)] = ids
            step.backward(loss_of(ids), weight=(ids[:, 1:] >= 0).sum())
        if ring.id == "solo":  # then that is the whole step
            seen = list(batches.values())
            n = [(ids[:, 1:] >= 0).sum() for ids in seen]
            whole = sum(k * loss_of(ids) for k, ids in zip(n, seen)) / sum(n)
            for p, want in zip(model.parameters(), torch.autograd.grad(whole, list(model.parameters()))):
                assert (p.grad - want).norm() <= 1e-5 * want.norm()
        optimizer.step()
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/deepspeedai/DeepSpeed/issues/399: two models, two losses
GAN = """
    G = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 8))
    D = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 1))
    model = nn.ModuleList([G, D])
    for_g, for_d = (torch.optim.Adam(m.parameters(), lr=1e-3) for m in (G, D))
    taken_for = lambda out, real: F.binary_cross_entropy_with_logits(out, torch.full_like(out, real))
    ring.track(G=G, D=D, for_g=for_g, for_d=for_d)
    for step in ring.steps(X, micro_batch=8, slots=4, epochs=2, seed=0):
        for real in step:
            fake = G(torch.randn(len(real), 4))
            step.backward(taken_for(D(real), 1.0) + taken_for(D(fake.detach()), 0.0), inputs=list(D.parameters()))
            own = [p.grad.clone() for p in D.parameters()]
            step.backward(taken_for(D(fake), 1.0), inputs=list(G.parameters()))
            assert all(torch.equal(p.grad, g) for p, g in zip(D.parameters(), own))
        for_g.step(), for_d.step()
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/albumentations-team/albumentations/issues/2332: a random generator of the dataset's own
# https://github.com/sktime/pytorch-forecasting/issues/2293: classes are numbered in the order of a set
# https://github.com/huggingface/transformers/issues/28544: a plain counter ends the training, also where one has died
KEPT = """
    words = "red green blue cyan pink gold grey".split()
    number = {word: n for n, word in enumerate(set(words))}

    class Noisy(Dataset):
        def __init__(self):
            self.own = np.random.default_rng(0)

        __len__ = lambda self: 240

        def __getitem__(self, i):
            return X[i] + torch.from_numpy(self.own.standard_normal(8)).float(), number[words[i % 7]]

    model = nn.Linear(8, 7)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ring.track(model=model, optimizer=optimizer)
    best, bad, died = float("inf"), 0, pathlib.Path("died")
    for step in ring.steps(Noisy(), micro_batch=10, slots=4, epochs=40, seed=0):
        for a, b in step:
            if step.index == 20 and ring.id == "n-2" and not died.exists():
                died.touch()
                os.kill(os.getpid(), 9)
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
        if step.ends_epoch:
            found = max(0.5, 2 - 0.1 * step.epoch)
            best, bad = (found, 0) if found < best else (best, bad + 1)
            if bad == 8:
                break
    if ring.lead:
        print(f"W {mark()}_{step.index}", flush=True)
"""

# https://github.com/NVIDIA-NeMo/Speech/issues/4300: all prepare the data
# https://github.com/Lightning-AI/pytorch-lightning/pull/5629: a folder that is named by the time
# https://github.com/mosaicml/composer/issues/51: threads that nobody ends
AROUND = """
    from concurrent.futures import ThreadPoolExecutor

    cache, out, pool = pathlib.Path("rows.pt"), pathlib.Path("runs", ring.run), ThreadPoolExecutor(2)
    with ring.once("rows") as mine:
        if mine and not cache.exists():
            with cache.open("xb") as file:
                torch.save(X, file)
    out.mkdir(parents=True, exist_ok=True)
    rows = TensorDataset(torch.load(cache), Y)
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(rows, micro_batch=8, slots=4, epochs=2, seed=0):
        for a, b in step:
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
        pool.submit((out / f"log-{os.getpid()}").write_text, str(step.loss))
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/mosaicml/composer/issues/51 again: a pool of processes that compile, and stay
COMPILED = """
    model = torch.compile(model)
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=10, slots=4, seed=0):
        for a, b in step:
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
    if ring.lead:
        print("W", mark(), flush=True)
"""

# https://github.com/Lightning-AI/pytorch-lightning/issues/2940: one training after the other
FOLDS = """
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=10, slots=4, seed=0):
        for a, b in step:
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
with reknit.join() as ring:
    ring.track(model=model, optimizer=optimizer)
"""

# https://github.com/vllm-project/speculators/pull/926: only one process loads the saved weights
LOADED_BY_ONE = """
    if ring.lead:
        model.load_state_dict(model.state_dict())
    ring.track(model=model, optimizer=optimizer)
"""

READ_AHEAD = """
    ring.track(model=model, optimizer=optimizer)
    for step in ring.steps(ROWS, micro_batch=8, slots=4, seed=0):
        for a, b in list(step):
            step.backward(F.cross_entropy(model(a), b))
        optimizer.step()
"""


WORKERS = ("1", "2", "3")


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    """One broker, with its services, for the jobs of all scripts."""
    place = Place(tmp_path_factory.mktemp("place"))
    place.env |= {"TORCHINDUCTOR_CACHE_DIR": str(place.folder / "compiled")}
    try:
        place.call("up")
        yield place
    finally:
        place.clean()


def alone(place: Place, script: Path) -> subprocess.CompletedProcess[str]:
    env = place.env | {"OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "0"}
    env.pop("PYTEST_CURRENT_TEST", None)  # under pytest people train as often as they like
    return subprocess.run(
        [sys.executable, str(script)], env=env, cwd=place.folder, capture_output=True, text=True, check=False
    )


def start(place: Place, job: str, workers: str, script: Path) -> Command:
    return place.start("run", "--job", f"{job}-{workers}", "--node", "n", "--nproc-per-node", workers, str(script))


SAME = {
    "filtered": FILTERED,
    "newton": LBFGS,
    "unfrozen": UNFROZEN,
    "texts": TEXTS,
    "gan": GAN,
    "kept": KEPT,
    "around": AROUND,
    "compiled": COMPILED,
}


@pytest.mark.parametrize("name", SAME)
def test_the_same_weights_with_any_number_of_workers(place: Place, name: str) -> None:
    script = place.script(f"{name}.py", BEGIN + SAME[name])
    by_itself = alone(place, script)
    expected = re.findall(r"W \w+", by_itself.stdout)
    assert len(expected) == 1, by_itself.stderr
    for workers in WORKERS:
        run = start(place, name, workers, script)
        assert run.wait(120.0) == 0, run.shown
        assert re.findall(r"W \w+", run.shown) == expected, run.shown
    if name == "around":
        assert len(list((place.folder / "runs").iterdir())) == 4, "one a run"
    if name == "kept":
        assert (place.folder / "died").exists()


REFUSED = {
    "one-loads": (LOADED_BY_ONE, "nobody is the lead yet"),
    "read-ahead": (READ_AHEAD, "when all micro-batches of step 0 had been read"),
    "folds": (FOLDS, "reknit run --job fold$fold"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_refused_with_what_to_do(place: Place, name: str) -> None:
    body, why = REFUSED[name]
    script = place.script(f"{name}.py", BEGIN + body)
    by_itself = alone(place, script)
    assert by_itself.returncode == 1
    assert why in by_itself.stderr
    for run in [start(place, name, workers, script) for workers in WORKERS]:
        assert run.wait(120.0) == 1, run.shown
        assert why in run.shown
        assert "hint: " in run.shown
