"""A ring stops if it would lose its checkpoints, or resume with a schedule of other steps."""

from __future__ import annotations

from harness.sandbox import Sandbox

SCRIPT = """
import sys
import torch
from torch.nn.utils import prune
from torch.utils.data import TensorDataset
import reknit

case, epochs, micro_batch = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
torch.manual_seed(0)
data = TensorDataset(torch.randn(240, 4), torch.randn(240, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
decay = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda count: 0.9**count)
state = reknit.State(model=model, optimizer=optimizer, decay=decay, note=None)
with reknit.join(state) as ring:
    for step in ring.steps(data, micro_batch=micro_batch, slots=4, epochs=epochs, seed=0):
        for x, y in step:
            step.backward(torch.nn.functional.mse_loss(model(x), y))
        optimizer.step()
        if case != "epochs" or step.ends_epoch:
            decay.step()
        if case == "prune" and step.index == 8:
            prune.l1_unstructured(model, "weight", amount=0.5)
        if case == "unsavable" and step.ends_epoch:
            state.note = [print]
        print("AT", step.index, flush=True)
"""
RUN = "run", "--ring", "--job", "t"
RESUME = *RUN, "--resume", "latest"


def test_pruning_stops_the_run_which_can_continue_without_checkpoints(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    sandbox.call(*RUN, "train.py", "prune", "1", "10")
    stopped = sandbox.call(*RESUME, "train.py", "prune", "2", "10", code=1)
    assert "model.weight was removed or renamed in step 8" in stopped.shown
    assert "AT 9" not in stopped.shown
    continued = sandbox.call(*RESUME, "--no-checkpoints", "train.py", "prune", "2", "10")
    assert "AT 11" in continued.shown
    assert "AT 5" not in continued.shown


def test_new_batch_size_stops_a_scheduler_that_counts_steps(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    sandbox.call(*RUN, "train.py", "steps", "1", "10")
    stopped = sandbox.call(*RESUME, "train.py", "steps", "2", "5", code=1)
    assert "step 6 of the checkpoint is step 12 of this run, but decay" in stopped.shown
    assert "AT" not in stopped.shown


def test_new_batch_size_suits_a_scheduler_that_counts_epochs(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    sandbox.call(*RUN, "train.py", "epochs", "2", "10")
    assert "AT 35" in sandbox.call(*RESUME, "train.py", "epochs", "3", "5").shown


def test_run_fails_if_its_last_step_makes_the_state_unsavable(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    failed = sandbox.call(*RUN, "train.py", "unsavable", "1", "10", code=1)
    assert "the final checkpoint was not saved" in failed.shown
