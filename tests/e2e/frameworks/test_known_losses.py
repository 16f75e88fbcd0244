"""A Trainer's resume differs only at the steps at which it loses something."""

from __future__ import annotations

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require, run_source

_KILL = """
import os, pathlib, signal, torch

def reach(step):
    if step == int(os.environ["KILL_IN"]) and not os.path.exists("killed"):
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
"""

_TRANSFORMERS = """
import transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        reach(trainer.state.global_step + 1)
        return {"loss": super().forward(x).square().mean()}

class Collator(transformers.DataCollatorForLanguageModeling):
    def __init__(self):
        self.seed, self.mlm = 1, True

    def __call__(self, rows):
        return transformers.default_data_collator(rows)

class OnlineTrainer(transformers.Trainer):
    __module__ = "trl.trainer"

is_online = os.environ["CASE"] == "completions"
workers = {} if is_online else dict(dataloader_num_workers=1, dataloader_persistent_workers=True)
args = transformers.TrainingArguments("out", max_steps=8, use_cpu=True, **workers)
torch.manual_seed(0)
kind = OnlineTrainer if is_online else transformers.Trainer
trainer = kind(Model(2, 1), args, Collator(), [{"x": torch.ones(2)}] * 32)
if is_online:
    args.steps_per_generation = 4
    trainer._buffered_inputs = [object()]
trainer.train()
"""

_LIGHTNING = """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, x):
        reach(self.global_step + 1)
        self.log("mean", x.mean(), on_epoch=True, on_step=False, sync_dist_group="group")
        return self.layer(x).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, logger=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(4, 2)))
"""


@pytest.mark.parametrize(
    ("case", "kill_in", "message"),
    [
        ("collator", 3, None),
        ("collator", 7, "the collator's seed"),
        ("completions", 5, None),
        ("completions", 7, "the buffered completions could not be saved"),
        ("logged", 5, None),
        ("logged", 7, "the value of mean in this epoch"),
    ],
)
def test_resume_stops_only_after_a_loss(
    sandbox: Sandbox, case: str, kill_in: int, message: str | None
) -> None:
    """An epoch and a generation have four steps."""
    module = "lightning" if case == "logged" else "transformers.trainer"
    require(module.partition(".")[0])
    source = _KILL + (_LIGHTNING if case == "logged" else _TRANSFORMERS)
    launcher = reknit_run(1, "--attach", "--snapshot-every=2", "--on-resume-mismatch=stop")
    variables = preloading(module) | {"CASE": case, "KILL_IN": str(kill_in)}

    shown = run_source(sandbox, launcher, source, "out", code=int(bool(message)), **variables).shown

    assert "resuming after step" in shown, shown
    assert message in shown if message else "differs" not in shown, shown
