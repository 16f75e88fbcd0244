"""A Trainer that would ignore the other ranks of its job is refused."""

from __future__ import annotations

import pytest

from harness.job import reknit_run
from harness.sandbox import REKNIT, Sandbox
from support.framework_jobs import preloading, run_source

LIGHTNING = """
import os, lightning, torch
from lightning.pytorch.plugins.environments import LightningEnvironment

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

def fit(**options):
    trainer = lightning.Trainer(accelerator="cpu", max_steps=4, logger=False, **options)
    trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(8, 1)))
    print("TRAINED", trainer.world_size)

"""
TRANSFORMERS = """
import os, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

def fit(**options):
    args = transformers.TrainingArguments("out", max_steps=4, **options)
    transformers.Trainer(Model(1, 1), args, train_dataset=[{"x": torch.ones(1)}] * 64).train()
    print("TRAINED", args.world_size)

"""
SPOT = "--nnodes=1:8", "--checkpoint-dir=runs", "--local-addr=127.0.0.1"
LAUNCHERS = {
    "two ranks": reknit_run(2, "--attach"),
    "first node": [*REKNIT, "run", "--attach", "--job=first", *SPOT],
}


def run(sandbox: Sandbox, launcher: str, source: str, code: int) -> str:
    variables = preloading("lightning" if "lightning" in source else "transformers.trainer")
    variables["REKNIT_SECRET"] = "5f0c1d7be2a94386b1d05c7a9e43f268"
    return run_source(sandbox, LAUNCHERS[launcher], source, "train", code=code, **variables).shown


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize(
    ("source", "remedy"),
    [(LIGHTNING, 'strategy="ddp"'), (TRANSFORMERS, "use_cpu=True")],
    ids=["lightning", "transformers"],
)
def test_defaults_are_refused_and_the_hint_gives_one_training(
    sandbox: Sandbox, launcher: str, source: str, remedy: str
) -> None:
    source = "import os\nos.environ['CUDA_VISIBLE_DEVICES'] = ''\n" + source
    refused = run(sandbox, launcher, source + "fit()", code=1)
    assert "each rank of this job would train a separate model" in refused, refused
    assert remedy in refused, refused
    assert "--attach has had no effect: the script has finished" not in refused, refused
    shown = run(sandbox, launcher, source + f"fit({remedy})", code=0)
    assert f"TRAINED {2 if launcher == 'two ranks' else 1}" in shown, shown


def test_plugin_that_hides_the_other_ranks_is_refused(sandbox: Sandbox) -> None:
    source = LIGHTNING + "fit(strategy='ddp', plugins=[LightningEnvironment()])"
    assert "LightningEnvironment omits some ranks" in run(sandbox, "two ranks", source, code=1)


def test_rank_0_may_fit_a_further_model(sandbox: Sandbox) -> None:
    source = LIGHTNING + "if os.environ['RANK'] == '0':\n    fit()\nfit(strategy='ddp')"
    shown = run(sandbox, "two ranks", source, code=0)
    assert (shown.count("TRAINED 1"), shown.count("TRAINED 2")) == (1, 2), shown
