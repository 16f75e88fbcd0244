"""Streams that are declared as resizable give each step the same samples after a resize."""

from __future__ import annotations

import json

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require, run_source
from support.launcher_comparison import result_line

_LITDATA = """
import os, signal
import torch.distributed as dist
from litdata import StreamingDataLoader, StreamingDataset
from litdata.streaming import Cache

if os.environ["RANK"] == "0" and not os.path.exists("data"):
    os.mkdir("data")
    # The cache would wait for the chunks of the other ranks.
    world_size = os.environ.pop("WORLD_SIZE")
    cache = Cache("data", chunk_size=10)
    for index in range(240):
        cache[index] = index
    cache.done()
    cache.merge()
    os.environ["WORLD_SIZE"] = world_size

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
dataset = StreamingDataset("data", shuffle=True, drop_last=True)
loader = StreamingDataLoader(dataset, batch_size=12 // size)
steps = []
epochs, batches = range(2), loader
if os.environ["OUT"] == "actual":
    import reknit
    state = reknit.State(steps=steps, snapshot_every=1)
    epochs, batches = state.loop(epochs), state.loop(loader, resizable=True)

for epoch in epochs:
    for batch in batches:
        shares = [None] * size
        dist.all_gather_object(shares, batch.tolist())
        steps.append(sorted(sum(shares, [])))
        if rank == 0 and len(steps) == int(os.environ.get("STOP", 0)):
            os.kill(os.getpid(), signal.SIGTERM)
if rank == 0:
    print("RESULT", steps)
dist.destroy_process_group()
"""

_LIGHTNING = """
import os, signal
import lightning, torch
import reknit, reknit.lightning

rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])

class Stream:
    position = 0

    def __iter__(self):
        while self.position < 24:
            self.position += size
            yield torch.tensor([self.position - size + rank])
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, saved):
        self.position = saved["position"]

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        state.seen += self.all_gather(batch).flatten().tolist()
        if rank == 0 and len(state.seen) == int(os.environ["STOP"]):
            os.kill(os.getpid(), signal.SIGTERM)
        return self.layer(batch.float()).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

state = reknit.State(seen=[], snapshot_every=1)
# The stream has no batch_size.
accumulation = reknit.accumulation_steps(global_batch_size=2, micro_batch_size=1)
trainer = lightning.Trainer(
    accelerator="cpu", strategy="ddp", devices=size, max_epochs=2, barebones=True,
    accumulate_grad_batches=accumulation,
)
reknit.lightning.attach(trainer, state, resizable=os.environ["RESIZABLE"] == "True")
trainer.fit(Model(), Stream())
assert state.seen == 2 * list(range(24)), state.seen
"""

_FLAGS = "--job", "stream", "--max-restarts", "0"


def test_litdata_yields_the_samples_of_a_fixed_size_run(sandbox: Sandbox) -> None:
    """litdata derives the order of an epoch from the size at its start, so both epochs start with
    two ranks.
    """
    require("litdata")
    reference = result_line(
        run_source(sandbox, torchrun(2), _LITDATA, "expected").shown.splitlines()
    )
    steps = json.loads(reference.removeprefix("RESULT "))
    assert sorted(sample for step in steps for sample in step) == sorted(2 * list(range(240)))

    for ranks, stop in (2, 5), (3, 11), (2, 27), (1, 0):
        variables = preloading("litdata") | {"STOP": str(stop)}
        job = run_source(
            sandbox, reknit_run(ranks, *_FLAGS), _LITDATA, "actual", code=int(stop > 0), **variables
        )
        assert not stop or f"saved step {stop} " in job.shown, job.shown
        assert not [line for line in job.warnings if "warning:" in line], job.shown
    assert result_line(job.shown.splitlines()) == reference


@pytest.mark.parametrize(
    ("resizable", "stop"), [(True, 10), (False, 24)], ids=["declared", "between_epochs"]
)
def test_lightning_loses_no_prefetched_batch(sandbox: Sandbox, resizable: bool, stop: int) -> None:
    variables = preloading("lightning") | {"RESIZABLE": str(resizable), "STOP": str(stop)}
    run_source(sandbox, reknit_run(2, *_FLAGS), _LIGHTNING, "actual", code=1, **variables)
    resumed = run_source(sandbox, reknit_run(1, *_FLAGS), _LIGHTNING, "actual", code=0, **variables)
    assert f"resuming after step {stop // 2} " in resumed.shown
