"""Jobs whose checkpoints share frozen weights."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

import reknit
from harness.checkpoints import flip_data_bit, intact_step, saved_checkpoints
from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import preloading
from support.launcher_comparison import forking_torchrun, run, start

JOB = "frozen"


@pytest.mark.parametrize("fsdp", ["", "1"], ids=["ddp", "fsdp"])
def test_base_is_written_again_only_after_damage_or_resize(sandbox: Sandbox, fsdp: str) -> None:
    root = sandbox.directory / "checkpoints"
    base = root / JOB / "base"
    variables = preloading("torch.distributed.fsdp") | {"FSDP": fsdp}

    def train(ranks: int, end: str) -> str:
        flags = f"--job={JOB}", f"--checkpoint-dir={root}", "--max-restarts=0", "--keep=9"
        launcher = reknit_run(ranks, *flags)
        job = start(sandbox, launcher, "frozen_base", "actual", END=end, **variables)
        assert (job.wait() == 0) == (end == "0"), job.shown
        return job.shown

    def base_files() -> dict[Path, int]:
        return {file: file.stat().st_mtime_ns for file in base.iterdir()}

    def steps() -> list[int]:
        return [intact_step(one) for one in reversed(saved_checkpoints(root, JOB))]

    # The ranks write the base early. The agent's saver and the next run's stop reuse it.
    shown = train(2, "9:SIGKILL")
    early, saved = steps()
    assert early < saved == 8, shown
    original = base_files()
    assert len(original) == 2
    shown = train(2, "15:SIGTERM")
    assert steps() == [early, 16], shown  # A checkpoint from a failure expires at once.
    assert base_files() == original

    flip_data_bit(base)  # This changes a block's hash, which only the writer's comparison reads.
    min(original).write_bytes(b"damaged")
    shown = train(2, "23:SIGTERM")
    assert "uses the script's frozen weights" in shown
    assert "skipped" not in shown
    assert len(steps()) == 4, shown
    assert base_files().keys() == original.keys()

    train(1, "0")
    assert base_files().keys() > original.keys()
    assert all(file.stat().st_size < 2**20 for file in root.glob("*/step-*/*"))
    copy = shutil.copytree(root / JOB, sandbox.directory / "copy" / "other")
    sandbox.call("rm", JOB, "--yes")
    assert not (root / JOB).exists()

    # All ranks have the same batch, so the result does not depend on the world size.
    run(sandbox, forking_torchrun(2), "frozen_base", "expected", FSDP=fsdp)
    expected = torch.load(sandbox.directory / "expected.pt")
    torch.testing.assert_close(dict(reknit.load(copy)["model"]), expected, rtol=0, atol=0)
