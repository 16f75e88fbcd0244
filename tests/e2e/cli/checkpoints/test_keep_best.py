"""``--keep-best`` keeps the checkpoint with the best metric in addition to the latest one."""

from __future__ import annotations

import json

import reknit
from support.launchers import Sandbox

SCRIPT = """
import json, pathlib, time
import torch
from torch.utils.data import TensorDataset
import reknit

torch.manual_seed(0)
data = TensorDataset(torch.randn(320, 4), torch.randn(320, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
seen = pathlib.Path("seen.json")
state = reknit.State(model=model, optimizer=optimizer)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=4, slots=2, epochs=3):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        done = step.index + 1
        if done % 20 == 0:
            ring.evaluate(data, lambda batch: {"loss": float(abs(done - 60))}, micro_batch=64, name="val")
            known = json.loads(seen.read_text()) if seen.exists() else {}
            seen.write_text(json.dumps(known | {done: model.weight.tolist()}))
            time.sleep(0.3)  # Usually lets the checkpoint finish before the next one is due.
"""


def test_best_checkpoint_is_kept_with_the_evaluated_weights(sandbox: Sandbox) -> None:
    flags = ("--ring", "--job", "t", "--node", "n", "--keep", "1", "--keep-best", "val_loss")
    sandbox.call("run", *flags, str(sandbox.script("train.py", SCRIPT)))
    rows = sandbox.json("checkpoints", "ls", "--job", "t")
    assert [(row["step"], row["measured"]) for row in rows] == [(120, {"val_loss": 60.0}), (60, {"val_loss": 0.0})]
    weights = reknit.load(rows[1]["path"])["model"]["weight"]
    assert weights.tolist() == json.loads((sandbox.directory / "seen.json").read_text())["60"]
