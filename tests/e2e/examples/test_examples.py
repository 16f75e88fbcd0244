"""The examples run unchanged under the launcher, and both parts of ``make demo`` pass their own
checks.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from harness.sandbox import WITH_TORCH, Sandbox
from harness.state_directory import directories_shared_by_jobs
from support.documentation import code_blocks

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


@pytest.mark.parametrize("script", ["demo/restart_mode.py", "demo/ring_mode.py"])
def test_demo_passes_its_checks_and_cleans_up(
    sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory, script: str
) -> None:
    """Each demo exits with 1 unless its weights equal those of a run without failures."""
    tmpdir = tmp_path_factory.mktemp("tmp")
    sandbox.env["TMPDIR"] = str(tmpdir)
    output = run_python(sandbox, script)
    if script == "demo/ring_mode.py":  # The README quotes it, with another host and process ID.
        quoted = next(block.code for block in code_blocks("text") if block.page == "README.md")
        for line in quoted.splitlines():
            pattern = re.sub(r"vm.{1,2}0|process.+exiting|14524", ".+", re.escape(line))
            assert re.search(pattern, output), line
    # Only its replacement deletes the peer list of a killed worker. If a job ends before that
    # replacement has joined, the demo runs a longer job.
    unreplaced_workers = len(re.findall(r"Trainer for \d+ epochs", output)[1:])
    for shared in directories_shared_by_jobs(tmpdir):
        assert len(list(shared.iterdir())) <= unreplaced_workers, output
        shutil.rmtree(shared)
    assert [path for path in tmpdir.iterdir() if not path.name.startswith("torchinductor_")] == []


@pytest.mark.parametrize(
    ("script", "flags"),
    [("level1_unchanged.py", ()), ("level2_state.py", ()), ("level3_ring.py", ("--ring",))],
)
def test_example_reduces_its_loss(cluster: Sandbox, script: str, flags: tuple[str, ...]) -> None:
    variables = {} if "--ring" in flags else WITH_TORCH
    run = cluster.call(
        "run", *flags, "--nproc-per-node", "2", str(EXAMPLES / script), variables=variables
    )
    assert float(re.findall(r"loss (\d+\.\d+)", "\n".join(run.out))[-1]) < 1.0


def test_embed_gives_the_same_vectors_with_one_and_two_workers(cluster: Sandbox) -> None:
    result = cluster.directory / "vectors.pt"
    run_python(cluster, "embed.py")
    expected = torch.load(result)
    result.unlink()
    cluster.call("run", "--ring", "--nproc-per-node", "2", str(EXAMPLES / "embed.py"))
    actual = torch.load(result)
    assert actual["files"] == expected["files"]
    assert torch.equal(actual["vectors"], expected["vectors"])
