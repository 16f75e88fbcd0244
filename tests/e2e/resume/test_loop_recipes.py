"""The loops of docs/how-to/state-recipes.md resume to the result of a plain loop under torchrun."""

from __future__ import annotations

import json

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.documentation import recipe
from support.framework_jobs import preloading
from support.launcher_comparison import forking_torchrun, run

ENDLESS = """
def endless():
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from loader
for batch in itertools.islice(endless(), max_steps):
    train_step(batch)
"""
PLAIN_LOOPS = {
    "Train for a number of steps": ENDLESS,
    "Fetch batches with `next()`": (
        "loader = DataLoader(dataset, 8, sampler=sampler, generator=torch.Generator())"
    )
    + ENDLESS,
    "Resume a stream without reading it again": """
for _ in range(4):
    for batch in DataLoader(records, 8):
        train_step(batch)
""",
    "Prefetch a batch in `while True`": """
upcoming = get_batch()
for _ in range(max_steps):
    batch, upcoming = upcoming, get_batch()
    train_step(batch)
""",
    "Start to use an object later": """
for step in range(max_steps):
    train_step(get_batch())
    if step == 5:
        average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    if step >= 5:
        average.update_parameters(model)
""",
    "Use `ZeroRedundancyOptimizer`": """
optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, max_steps)
for _ in range(max_steps):
    train_step(get_batch())
    scheduler.step()
""",
    "Keep the run ID of an experiment tracker": """
for _ in range(max_steps):
    train_step(get_batch())
""",
}


def test_recipes_resume_exactly(sandbox: Sandbox) -> None:
    """Each recipe is one training, in whose third epoch a rank is killed."""
    expected = run(
        sandbox, forking_torchrun(2), "state_recipes", "expected", LOOPS=json.dumps(PLAIN_LOOPS)
    )
    assert len(expected.out) == len(PLAIN_LOOPS)

    recipes = {heading: recipe("docs/how-to/state-recipes.md", heading) for heading in PLAIN_LOOPS}
    sandbox.env |= preloading("torch.distributed.optim,torchdata.stateful_dataloader")
    launcher = reknit_run(2, "--checkpoint-every-steps=6")
    job = run(sandbox, launcher, "state_recipes", "", LOOPS=json.dumps(recipes), KILL_AT="15")

    assert job.out == expected.out, job.shown
    assert job.shown.count("resume verified:") == len(recipes), job.shown
    assert "resuming after step 1 " not in job.shown, job.shown
    assert not job.warnings, job.shown
    assert "cannot save its position" not in job.shown
    assert len(list(sandbox.directory.glob("tracker-*"))) == 1
