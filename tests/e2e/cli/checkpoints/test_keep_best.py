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
            ring.evaluate(data, lambda batch: {"loss": float(abs(done - 60))}, micro_batch=64, name="val")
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
        pathlib.Path(f"weights-{state.done}.json").write_text(json.dumps(model.module.weight.tolist()))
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
dist.destroy_process_group()
"""


def run_restart_mode(
    sandbox: Sandbox, job: str, where: str, kill_at: int = 0, code: int | None = 0
) -> str:
    flags = (
        f"--job={job}",
        "--nproc-per-node=2",
        "--max-restarts=1",
        "--keep=1",
        "--keep-best=val_loss",
    )
    script = str(sandbox.script("train.py", RESTART_SCRIPT))
    return sandbox.call(
        "run", *flags, script, where, str(kill_at), code=code, env=sandbox.env | WITH_TORCH
    ).shown


@pytest.mark.slow
@pytest.mark.parametrize("where", ["step", "epoch"])
def test_restart_mode_keeps_the_evaluated_weights_and_resumes_exactly(
    sandbox: Sandbox, where: str
) -> None:
    """The second job resumes from the snapshot that was taken for the evaluation after step 30."""
    run_restart_mode(sandbox, "healthy", where)
    expected = [
        json.loads((sandbox.directory / f"weights-{step}.json").read_text()) for step in (40, 20)
    ]
    shown = run_restart_mode(sandbox, "killed", where, kill_at=33)
    assert "resuming after step 30 from memory" in shown
    assert "warning: --keep-best" not in shown
    for job in ("healthy", "killed"):
        rows = sandbox.json("checkpoints", "ls", "--job", job)
        assert [(row["step"], row["measured"]) for row in rows] == [
            (40, {"val_loss": 20.0}),
            (20, {"val_loss": 0.0}),
        ]
        assert [reknit.load(row["path"])["model"]["weight"].tolist() for row in rows] == expected


@pytest.mark.slow
def test_evaluation_is_not_attributed_to_later_weights(sandbox: Sandbox) -> None:
    assert "--keep-best ignores a value of val_loss" in run_restart_mode(
        sandbox, "t", "before_epoch"
    )
    assert [row["measured"] for row in sandbox.json("checkpoints", "ls", "--job", "t")] == [{}]


@pytest.mark.slow
def test_job_fails_when_only_one_rank_logs_the_metric_in_a_step(sandbox: Sandbox) -> None:
    assert "only some ranks logged val_loss" in run_restart_mode(sandbox, "t", "one_rank", code=1)
