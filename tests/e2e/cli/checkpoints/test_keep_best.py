"""``--keep-best`` keeps the checkpoint with the best metric in addition to the latest one."""

from __future__ import annotations

import json

import pytest

import reknit
from harness.sandbox import WITH_TORCH, Sandbox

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
            metrics = {"loss": float(abs(done - 60))}
            ring.evaluate(data, lambda batch: metrics, micro_batch=64, name="val")
            known = json.loads(seen.read_text()) if seen.exists() else {}
            seen.write_text(json.dumps(known | {done: model.weight.tolist()}))
            time.sleep(0.3)  # Usually lets the checkpoint finish before the next one is due.
"""


def test_best_checkpoint_is_kept_with_the_evaluated_weights(sandbox: Sandbox) -> None:
    flags = ("--ring", "--job", "t", "--node", "n", "--keep", "1", "--keep-best", "val_loss")
    sandbox.call("run", *flags, str(sandbox.script("train.py", SCRIPT)))
    rows = sandbox.json("checkpoints", "ls", "--job", "t")
    assert [(row["step"], row["measured"]) for row in rows] == [
        (120, {"val_loss": 60.0}),
        (60, {"val_loss": 0.0}),
    ]
    weights = reknit.load(rows[1]["path"])["model"]["weight"]
    assert weights.tolist() == json.loads((sandbox.directory / "seen.json").read_text())["60"]


RESTART_SCRIPT = """
import json, os, pathlib, signal, sys
import torch
import torch.distributed as dist
import reknit

where, kill_at = sys.argv[1], int(sys.argv[2])
dist.init_process_group("gloo")
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(40, 4), batch_size=4, shuffle=True)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
state = reknit.State(model=model, optimizer=optimizer, done=0, snapshot_every=1000)

def evaluate():
    if dist.get_rank() == 0:
        weights = json.dumps(model.module.weight.tolist())
        pathlib.Path(f"weights-{state.done}.json").write_text(weights)
    reknit.log(val_loss=torch.tensor(abs(state.done - 20.0) + dist.get_rank()))

for epoch in state.loop(range(4)):
    if where == "before_epoch":
        evaluate()
    for batch in state.loop(loader):
        optimizer.zero_grad()
        (model(batch) - torch.rand(1)).square().mean().backward()
        optimizer.step()
        state.done += 1
        if state.done == kill_at and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        if where == "step" and state.done % 5 == 0 or where == "one_rank" and dist.get_rank() == 0:
            evaluate()
    if where == "epoch" and dist.get_rank() == 0:
        evaluate()
if dist.get_rank() == 0:
    pathlib.Path("weights-final.json").write_text(json.dumps(model.module.weight.tolist()))
dist.destroy_process_group()
"""


def run_restart_mode(sandbox: Sandbox, where: str, kill_at: int = 0, code: int | None = 0) -> str:
    flags = (
        "--job=t",
        "--nproc-per-node=2",
        "--max-restarts=1",
        "--keep=1",
        "--keep-best=val_loss",
    )
    script = str(sandbox.script("train.py", RESTART_SCRIPT))
    return sandbox.call(
        "run", *flags, script, where, str(kill_at), code=code, env=sandbox.env | WITH_TORCH
    ).shown


@pytest.fixture(scope="module")
def healthy(module_sandbox: Sandbox) -> Sandbox:
    """The sandbox of a job without failures, which evaluates before each epoch."""
    run_restart_mode(module_sandbox, "before_epoch")
    return module_sandbox


@pytest.mark.parametrize("where", ["step", "epoch"])
def test_restart_mode_keeps_the_evaluated_weights_and_resumes_exactly(
    sandbox: Sandbox, healthy: Sandbox, where: str
) -> None:
    """The job resumes from the snapshot that was taken for the evaluation after step 30."""
    shown = run_restart_mode(sandbox, where, kill_at=33)
    assert "resuming after step 30 from memory" in shown
    assert "warning: --keep-best" not in shown
    latest, best = sandbox.json("checkpoints", "ls", "--job", "t")
    assert (latest["step"], latest["measured"]) == (40, {"val_loss": 20.0})
    assert (best["step"], best["measured"]) == (20, {"val_loss": 0.0})
    for row, file in ((latest, "weights-final.json"), (best, "weights-20.json")):
        expected = json.loads((healthy.directory / file).read_text())
        assert reknit.load(row["path"])["model"]["weight"].tolist() == expected


def test_evaluation_is_not_attributed_to_later_weights(healthy: Sandbox) -> None:
    assert "--keep-best ignores a value of val_loss" in healthy.commands[0].shown
    assert [row["measured"] for row in healthy.json("checkpoints", "ls", "--job", "t")] == [{}]


def test_job_fails_when_only_one_rank_logs_the_metric_in_a_step(sandbox: Sandbox) -> None:
    assert "only some ranks logged val_loss" in run_restart_mode(sandbox, "one_rank", code=1)
