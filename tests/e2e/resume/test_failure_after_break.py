"""The final weights can be exported although one rank fails in the code after the training."""

from __future__ import annotations

from safetensors.torch import load_file

from harness.sandbox import Sandbox

SCRIPT = """
import torch
import torch.distributed as dist
import reknit

dist.init_process_group("gloo")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
for step in reknit.State(model=model, snapshot_every=4).loop(range(100)):
    dist.barrier()
    model.weight.data += 1
    if step == 6:
        break
if dist.get_rank() == 0:
    raise OSError("the upload has failed")
"""


def test_export_has_the_weights_of_the_last_step(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT)
    flags = "--job=t", "--nproc-per-node=2", "--max-restarts=0"
    job = sandbox.call("run", *flags, "train.py", code=1)
    assert "the upload has failed" in job.shown

    sandbox.call("checkpoints", "export", "--job=t", "--to=model.safetensors")
    assert load_file(sandbox.directory / "model.safetensors")["weight"].item() == 7, job.shown
