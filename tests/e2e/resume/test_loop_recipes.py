"""The loops of docs/how-to/state-recipes.md resume to the result of a plain loop under torchrun."""

from __future__ import annotations

import pytest

from harness.job import reknit_run, torchrun
from harness.sandbox import WITH_TORCH, Sandbox
from support.documentation import recipe
from support.launcher_comparison import Outcome, result_line, run, run_in_sequence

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
    "Keep the run ID of an experiment tracker": "for _ in range(max_steps): train_step(get_batch())",
}


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {
        f"state_recipes:{index}": {"CODE": code} for index, code in enumerate(PLAIN_LOOPS.values())
    }
    outcomes = run_in_sequence(tmp_path_factory.mktemp("torchrun"), torchrun(2), scripts)
    return dict(zip(PLAIN_LOOPS, outcomes.values(), strict=True))


@pytest.mark.parametrize("heading", PLAIN_LOOPS)
def test_recipe_resumes_exactly(
    sandbox: Sandbox, under_torchrun: dict[str, Outcome], heading: str
) -> None:
    """An epoch has five steps. The kill is in the third epoch, after the snapshot of step 12."""
    code = recipe("docs/how-to/state-recipes.md", heading)
    launcher = reknit_run(2, "--checkpoint-every-steps=6")
    actual = run(sandbox, launcher, "state_recipes", "", CODE=code, KILL_AT="15", **WITH_TORCH)
    assert result_line(actual.out) == under_torchrun[heading].result
    assert "resume verified" in actual.shown, actual.shown
    assert "resuming after step 1 " not in actual.shown, actual.shown
    assert "warning" not in actual.shown
    assert "cannot save its position" not in actual.shown
    assert len(list(sandbox.directory.glob("tracker-*"))) == ("tracker" in heading)
