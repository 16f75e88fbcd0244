"""The integrations report the metrics of a Trainer."""

from __future__ import annotations

import pytest

from harness.sandbox import Sandbox
from support.framework_jobs import preloading, require

COMMON = """
import torch
from rank_probes import last_logged_step, last_logged_value

torch.manual_seed(0)
data = [{"x": x} for x in torch.randn(80, 4)]

def score(step):
    return abs(step - 20.0)
"""
SCRIPTS = {
    "lightning": """
import lightning
import reknit.lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def training_step(self, batch):
        return self.layer(batch["x"]).square().mean()
    def validation_step(self, batch):
        self.log("eval_score", score(self.global_step), batch_size=1, sync_dist=True)
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

trainer = lightning.Trainer(
    accelerator="cpu", devices=2, strategy="ddp", max_epochs=3, val_check_interval=5,
    limit_val_batches=1, logger=False, enable_checkpointing=False, enable_progress_bar=False,
)
reknit.lightning.attach(trainer)
loader = torch.utils.data.DataLoader(data, batch_size=4)
trainer.fit(Model(), loader, loader)
""",
    "transformers": """
import transformers
import reknit.transformers

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def forward(self, x, labels=None):
        return {"loss": self.layer(x).square().mean(), "logits": x}

data = [sample | {"labels": 0} for sample in data]
arguments = transformers.TrainingArguments(
    "out", use_cpu=True, num_train_epochs=3, per_device_train_batch_size=4,
    eval_strategy="steps", eval_steps=5, logging_steps=1,
    save_strategy="no", disable_tqdm=True, report_to=[],
)
trainer = transformers.Trainer(
    Model(), arguments, train_dataset=data, eval_dataset=data,
    compute_metrics=lambda _: {"score": score(trainer.state.global_step)},
)
reknit.transformers.attach(trainer)
trainer.train()
""",
}
MODULES = {"lightning": "lightning", "transformers": "transformers.trainer"}
CHECK = """
assert last_logged_step("loss") == 29, last_logged_step("loss")
assert last_logged_value("eval_score") == 10.0, last_logged_value("eval_score")
"""


@pytest.mark.parametrize("framework", SCRIPTS)
def test_trainer_reports_its_loss_and_its_evaluation(sandbox: Sandbox, framework: str) -> None:
    require(framework)
    sandbox.env |= preloading(MODULES[framework])
    script = sandbox.script("train.py", COMMON + SCRIPTS[framework] + CHECK)
    sandbox.call("run", "--nproc-per-node=2", "--max-restarts=0", str(script))
