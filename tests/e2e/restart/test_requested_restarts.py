"""An operator restarts a job with new code, rolls it back and skips steps."""

from __future__ import annotations

import shutil

from harness.checkpoints import overwrite_data_file
from harness.sandbox import PRELOAD_VARIABLE, WITH_TORCH, Sandbox

WITH_STATE = """
import os, time, torch, torch.distributed as dist, reknit
dist.init_process_group("gloo")
is_faulty = os.path.exists("faulty")
model = torch.nn.Linear(1, 1, bias=False).requires_grad_(False)
model.weight.zero_()
for step in reknit.State(model=model, snapshot_every=10).loop(range(1, 2001)):
    model.weight += -step if is_faulty and step > 400 else step
    print(f"completed {step}.")
    if step == 403 and os.path.exists("crash"):
        raise reknit.errors.UsageError("crash")
    dist.barrier()
    if step >= 800 and not os.path.exists("finish"):
        time.sleep(0.3)
print("sum", int(model.weight))
"""
RUN = ("run", "--job", "t", "--checkpoint-every-steps", "400")
TOTAL = sum(range(1, 2001))


def test_rollback_of_running_job_survives_crash_and_lost_event_log(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", WITH_STATE)
    sandbox.open("faulty")
    flags = "--nproc-per-node=2", "--checkpoint-dir", "saved", "--on-resume-mismatch", "stop"
    command = (*RUN, *flags, "train.py")
    run = sandbox.start(*command)
    run.until("completed 815.")
    assert "400, 800" in sandbox.call("restart", "--job", "t", "--rollback-to", "500", code=2).shown
    sandbox.call("restart", "--job", "t", "--skip-steps", "5", code=2)
    overwrite_data_file(sandbox.directory / "saved", "t", 800)
    assert "refused" in sandbox.call("restart", "--job", "t", "--rollback-to", "800", code=2).shown
    run.until("from memory, repeating 0 completed steps")
    run.until("reknit: resume ")

    (sandbox.directory / "faulty").unlink()
    sandbox.open("crash")
    sandbox.call("restart", "--job", "t", "--rollback-to", "400", "--skip-steps", "1500-1501")
    assert run.wait() == 1, run.shown
    assert "UsageError: crash" in run.shown
    rows = sandbox.json("checkpoints", "ls", "--job", "t")
    assert {row["state"] for row in rows if row["step"] >= 800} == {"abandoned"}

    shutil.rmtree(sandbox.home)
    (sandbox.directory / "crash").unlink()
    sandbox.open("finish")
    assert f"sum {TOTAL - 1500 - 1501}" in sandbox.call(*command).shown


def test_run_command_rolls_back_completed_run(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", WITH_STATE)
    for gate in "faulty", "finish":
        sandbox.open(gate)
    sandbox.call(*RUN, "--keep", "9", "train.py")
    (sandbox.directory / "faulty").unlink()
    run = sandbox.call(*RUN, "--on-resume-mismatch", "stop", "--rollback-to", "400", "train.py")
    assert "completed 400." not in run.shown
    assert f"sum {TOTAL}" in run.shown


TRAINER = """
import os, time, lightning, torch, reknit.lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.total = torch.nn.Parameter(torch.zeros(()))
    def training_step(self, batch):
        print(f"step {self.global_step}.")
        if self.global_step > 100 and not os.path.exists("finish"):
            time.sleep(0.3)
        return -self.total * batch.sum()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)

model = Model()
trainer = lightning.Trainer(
    max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False
)
reknit.lightning.attach(trainer)
trainer.fit(model, torch.utils.data.DataLoader(range(500)))
print("sum", int(model.total))
"""
TWO_TRAININGS = """
import os, time, torch.distributed as dist, reknit
dist.init_process_group("gloo")
is_faulty = os.path.exists("faulty")
state = reknit.State(total=0)
for step in state.loop(range(1, 151)):
    state.total += 0 if is_faulty and step > 100 else step
for step in state.loop(range(151, 2001 if is_faulty else 301)):
    state.total += step
    print(f"completed {step}.")
    time.sleep(0.3 * is_faulty)
print("sum", state.total)
"""


def test_trainer_rolls_back_and_skips(sandbox: Sandbox) -> None:
    sandbox.env[PRELOAD_VARIABLE] = "lightning,torch._dynamo"
    sandbox.script("train.py", TRAINER)
    run = sandbox.start(
        "run", "--job", "t", "--checkpoint-every-steps", "100", "--keep", "9", "train.py"
    )
    run.until("step 105.")
    sandbox.call("restart", "--job", "t", "--rollback-to", "100", "--skip-steps", "490")
    sandbox.open("finish")
    assert run.wait() == 0, run.shown
    assert f"sum {sum(range(500)) - 489}" in run.shown


def test_nodes_roll_back_to_oldest_checkpoint_in_earlier_training(sandbox: Sandbox) -> None:
    sandbox.env |= WITH_TORCH
    sandbox.script("train.py", TWO_TRAININGS)
    sandbox.open("faulty")
    flags = "--job", "t", "--nnodes", "2:3", "--checkpoint-every-steps", "100", "--keep", "2"
    nodes = [sandbox.start("run", *flags, "--node", name, "train.py") for name in "ab"]
    nodes[0].until("completed 155.")
    (sandbox.directory / "faulty").unlink()
    sandbox.call("restart", "--job", "t", "--rollback-to", "100")
    for node in nodes:
        assert node.wait() == 0, node.shown
        assert f"sum {sum(range(301))}" in node.shown
