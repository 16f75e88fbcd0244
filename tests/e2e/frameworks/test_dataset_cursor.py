"""`--attach` reports a dataset that loses a position outside its attributes in a preemption."""

from __future__ import annotations

import re
import signal

from harness.processes import send_signal
from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT
from support.framework_jobs import preloading

# Like FlagEmbedding's, this dataset ignores the index. An attribute would be restored.
SCRIPT = """
import os, time
import torch
from transformers import Trainer, TrainingArguments

position = 0


class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 20

    def __getitem__(self, _):
        global position
        position += 1
        return {"x": torch.tensor([position / 20])}


class Model(torch.nn.Linear):
    def forward(self, x):
        if trainer.state.global_step == 12:
            print("waiting in step 13", flush=True)
            while not os.path.exists("signaled"):
                time.sleep(0.01)
        return {"loss": (super().forward(x) - x).square().mean()}


arguments = TrainingArguments("out", per_device_train_batch_size=1, max_steps=20, use_cpu=True)
trainer = Trainer(Model(1, 1), arguments, train_dataset=Data())
trainer.train()
"""


def test_lost_position_is_reported_with_advice_that_needs_no_edit(sandbox: Sandbox) -> None:
    script = sandbox.script("train.py", SCRIPT)
    command = "run", "--attach", "--job=tool", "--snapshot-every=1", str(script)
    env = sandbox.env | preloading("transformers.trainer")
    first = sandbox.start(*command, env=env)
    first.until("waiting in step 13", 3 * TIMEOUT)
    send_signal(signal.SIGTERM, *sandbox.processes())
    sandbox.open("signaled")
    assert first.wait() == 128 + signal.SIGTERM, first.shown

    second = sandbox.start(*command, env=env)
    assert second.wait(3 * TIMEOUT) == 1, second.shown
    assert "resuming after step 13" in second.shown
    report = " ".join(sandbox.call("report", "--job=tool").shown.split())
    assert "--max-restarts N instead of --attach" in report
    for text in (second.shown, report):
        assert "the next batch of rank 0 differs" in text
        assert not re.search(r"state\.loop|State\(|(reknit\.|in |to |so )State", text), text
