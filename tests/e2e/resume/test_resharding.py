"""A job with sharded state saves, resumes at another size and exports.

The reference is `DTensor.full_tensor()`.
"""

from __future__ import annotations

import functools

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import preloading
from support.launcher_comparison import run

JOB = "--job=resharding"
MODULES = "torch.distributed.fsdp,torch.distributed.tensor.parallel,torch.distributed.checkpoint"
assert_identical = functools.partial(torch.testing.assert_close, rtol=0, atol=0)


@pytest.mark.parametrize(("before", "after", "meshes"), [(4, 6, "meshes"), (32, 24, "")])
def test_resize_and_exports_preserve_the_full_tensors(
    sandbox: Sandbox, before: int, after: int, meshes: str
) -> None:
    directory = sandbox.directory
    variables = preloading(MODULES) | {"MESHES": meshes}
    flags = JOB, "--max-restarts=0"
    run(sandbox, reknit_run(before, *flags), "state_resharding", "", STEPS="2", **variables)
    job = run(
        sandbox,
        reknit_run(after, *flags, "--resume=latest"),
        "state_resharding",
        "",
        STEPS="3",
        **variables,
    )
    assert "step 2 from checkpoint" in job.shown
    saved = torch.load(directory / f"last-{before}.pt")
    assert len(saved["moments"]) == 5
    assert_identical(torch.load(directory / f"first-{after}.pt"), saved)

    expected = torch.load(directory / f"last-{after}.pt")
    sandbox.call("checkpoints", "export", JOB, "--to=model.safetensors")
    assert_identical(load_file(directory / "model.safetensors"), expected["model"])
    sandbox.call("checkpoints", "export", JOB, "--to=dcp", "--format=dcp", "--what=all")
    dcp_to_torch_save(directory / "dcp", directory / "dcp.pt")
    exported = torch.load(directory / "dcp.pt")
    assert_identical(
        {"model": exported["model"], "moments": exported["optimizer"]["state"]}, expected
    )
    sandbox.assert_no_processes()
