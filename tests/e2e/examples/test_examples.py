"""The examples run unchanged under the launcher, and both parts of ``make demo`` pass their own
checks.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from support.launchers import Sandbox

EXAMPLES = Path(__file__).parents[3] / "examples"


def run_python(sandbox: Sandbox, script: str, *args: str) -> str:
    """Run an example without a launcher, and return its standard output."""
    command = [sys.executable, str(EXAMPLES / script), *args]
    env = sandbox.env | {"OMP_NUM_THREADS": "1"}
    result = subprocess.run(
        command, env=env, cwd=sandbox.directory, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_ring_demo_passes_its_checks_and_cleans_up(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """The checks include the accuracy of digits.py, and that its weights equal those of a run with
    one worker.
    """
    tmpdir = tmp_path_factory.mktemp("tmp")
    sandbox.env["TMPDIR"] = str(tmpdir)
    report = json.loads(run_python(sandbox, "demo.py", "--json", "--kill", "0"))
    assert report["checks"]
    assert all(report["checks"].values())
    assert report["committed"]["after"] < report["replacement"]["active_after"]
    # All jobs of a user share this directory. It must be empty.
    for shared in tmpdir.glob("reknit-members-*"):
        shared.rmdir()
    assert [path for path in tmpdir.iterdir() if not path.name.startswith("torchinductor_")] == []


def test_restart_demo_matches_torchrun(sandbox: Sandbox) -> None:
    """The demo runs level2_state.py, and exits with 1 unless the weights are bitwise identical."""
    assert "SIGKILL" in run_python(sandbox, "demo_restart.py")


@pytest.mark.parametrize(
    ("script", "flags"), [("level1_unchanged.py", ()), ("level3_ring.py", ("--ring",))]
)
def test_example_reduces_its_loss(sandbox: Sandbox, script: str, flags: tuple[str, ...]) -> None:
    run = sandbox.call("run", *flags, "--nproc-per-node", "2", str(EXAMPLES / script))
    assert float(re.findall(r"loss (\d+\.\d+)", "\n".join(run.out))[-1]) < 1.0


def test_embed_gives_the_same_vectors_with_one_and_two_workers(sandbox: Sandbox) -> None:
    result = sandbox.directory / "vectors.pt"
    run_python(sandbox, "embed.py")
    expected = torch.load(result)
    result.unlink()
    sandbox.call("run", "--ring", "--nproc-per-node", "2", str(EXAMPLES / "embed.py"))
    actual = torch.load(result)
    assert actual["files"] == expected["files"]
    assert torch.equal(actual["vectors"], expected["vectors"])
