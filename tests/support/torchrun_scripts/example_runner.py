"""Runs an unchanged script of examples/ with fault injection, and saves each rank's final model and optimizer."""
import os, runpy
from pathlib import Path
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from fault_injection import kill_if_requested

EXAMPLES = Path(__file__).parents[3] / "examples"

def run_example(name):
    with register_optimizer_step_post_hook(lambda *_: kill_if_requested()):
        variables = runpy.run_path(str(EXAMPLES / name), run_name="__main__")
    model, optimizer = variables["model"], variables["optimizer"]
    assert all(parameter.isfinite().all() for parameter in model.parameters()), "two diverged runs would compare equal"
    os.makedirs(os.environ["OUT"], exist_ok=True)
    torch.save([model.state_dict(), optimizer.state_dict()], f"{os.environ['OUT']}/state-{os.environ['RANK']}.pt")
