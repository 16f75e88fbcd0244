"""Patterns that have caused bugs in other trainers.

The reference is the same script without a launcher.
"""

from __future__ import annotations

from harness.events import job_events
from harness.sandbox import Sandbox
from support.ring_jobs import JOB, finish, run_alone, start_ring
from support.runs.probes import latest_checkpoint_step

PREAMBLE = """
import hashlib, os, pathlib, random, signal, sys, time
import numpy as np, torch, torch.nn.functional as F
from torch import nn
import reknit

X = torch.randn(240, 8, generator=torch.Generator().manual_seed(0))

def digest(model):
    weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    return hashlib.sha256(weights).hexdigest()
"""

# albumentations-team/albumentations#2332: the dataset has its own random generator.
# sktime/pytorch-forecasting#2293: classes are numbered in the order of a set.
# huggingface/transformers#28544: a counter for early stopping must survive a failure.
# NVIDIA-NeMo/Speech#4300: all processes prepare the data.
# Lightning-AI/pytorch-lightning#5629: each process names the output directory differently.
# mosaicml/composer#51: a thread pool is never shut down.
CLASSIFIER = """
from concurrent.futures import ThreadPoolExecutor
import loss_scale

words = "red green blue cyan pink gold grey".split()
classes = {word: number for number, word in enumerate(set(words))}

class Noisy:
    def __init__(self, rows):
        self.rows, self.generator = rows, np.random.default_rng(0)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, i):
        noise = torch.from_numpy(self.generator.standard_normal(8)).float()
        return self.rows[i] + noise, classes[words[i % 7]]

torch.manual_seed(0)
model, pool = nn.Linear(8, 7), ThreadPoolExecutor(2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
state = reknit.State()
with reknit.join(state) as ring:
    out = pathlib.Path("runs", ring.run)
    with ring.once("rows") as mine:
        if mine:
            out.mkdir(parents=True)
            torch.save(X, out / "rows.pt")
    state.best, state.bad_epochs = float("inf"), 0
    state.model, state.optimizer = model, optimizer
    data = Noisy(torch.load(out / "rows.pt"))
    for step in ring.steps(data, micro_batch=10, slots=4, epochs=40, seed=0):
        for x, y in step:
            if step.index >= 20 and ring.id == "n-2" and not os.path.exists("died"):
                pathlib.Path("died").touch()
                pathlib.Path("loss_scale.py").write_text("value = 3.0")
                pathlib.Path(__file__).write_text("def (")
                os.kill(os.getpid(), signal.SIGKILL)
            if ring.size == 2:
                time.sleep(0.5)  # Leaves the replacement two minutes to join.
            step.backward(F.cross_entropy(model(x), y) * loss_scale.value)
        optimizer.step()
        pool.submit((out / f"log-{os.getpid()}").write_text, str(step.loss))
        if step.ends_epoch:
            metric = max(0.5, 2 - 0.1 * step.epoch)
            state.bad_epochs = 0 if metric < state.best else state.bad_epochs + 1
            state.best = min(metric, state.best)
            if state.bad_epochs == 8:
                break
    print("RESULT", digest(model), step.index, flush=True)
"""

# https://github.com/deepspeedai/DeepSpeed/issues/399: two models have separate losses.
COMPILED_GAN = """
def loss(scores, target):
    return F.binary_cross_entropy_with_logits(scores, torch.full_like(scores, target))

torch.manual_seed(0)
G = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 8))
G = torch.compile(G, backend="aot_eager")
D = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 1))
g_optimizer, d_optimizer = (torch.optim.Adam(model.parameters(), lr=1e-3) for model in (G, D))
state = reknit.State(G=G, D=D, g_optimizer=g_optimizer, d_optimizer=d_optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(X, micro_batch=10, slots=4, epochs=2, seed=0):
        for real in step:
            fake = G(torch.randn(len(real), 4))
            d_loss = loss(D(real), 1.0) + loss(D(fake.detach()), 0.0)
            step.backward(d_loss, inputs=list(D.parameters()))
            gradients = [p.grad.clone() for p in D.parameters()]
            step.backward(loss(D(fake), 1.0), inputs=list(G.parameters()))
            assert all(torch.equal(p.grad, grad) for p, grad in zip(D.parameters(), gradients))
        g_optimizer.step()
        d_optimizer.step()
    print("RESULT", digest(G), digest(D), flush=True)
"""


def test_classifier_matches_plain_run_when_worker_dies_and_script_is_edited(
    sandbox: Sandbox,
) -> None:
    """The replacement runs the sources as they were when the run started."""
    sandbox.script("loss_scale.py", "value = 1.0")
    script = sandbox.script("train.py", PREAMBLE + CLASSIFIER)
    expected = run_alone(sandbox, script)
    assert finish(start_ring(sandbox, 3, script)) == expected
    assert len(list((sandbox.directory / "runs").iterdir())) == 2, (
        "each run should have one directory"
    )
    # The metric improves for 16 epochs, the patience is 8 epochs, and an epoch has 6 steps.
    assert latest_checkpoint_step(sandbox, JOB) == 144
    events = job_events(sandbox, JOB)
    assert events.of("worker.caught_up", worker="n-2")
    for kind in ("worker.failed", "worker.diverged", "world.refused", "job.inexact"):
        assert not events.of(kind)
    sandbox.assert_no_processes()


def test_compiled_gan_matches_plain_run(sandbox: Sandbox) -> None:
    script = sandbox.script("train.py", PREAMBLE + COMPILED_GAN)
    assert finish(start_ring(sandbox, 2, script)) == run_alone(sandbox, script)
