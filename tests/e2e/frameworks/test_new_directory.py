"""After an explicit resume, a Trainer uses the script's new directory and leaves the old one."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox
from support.framework_jobs import preloading, run_source, script_source
from support.launcher_comparison import result_line

SOURCE = script_source("new_directory")
# Each case has the script's first argument, a number of workers and flags.
CASES = {
    "ring": ("transformers", 2, ["--ring", "--slots=2"]),
    "restart": ("transformers", 1, []),
    "Lightning's dirpath": ("dirpath", 1, []),
    "Lightning's root": ("root", 1, []),
}


def run(sandbox: Sandbox, case: str, args: str, *flags: str, faults: str = "") -> Command:
    framework, workers, mode = CASES[case]
    flags += "--attach", "--job=moved", "--max-restarts=1", "--checkpoint-every-steps=2"
    modules = "transformers.trainer" if framework == "transformers" else "lightning"
    return run_source(
        sandbox,
        reknit_run(workers, *mode, *flags),
        SOURCE,
        "train",
        framework,
        *args.split(),
        code=int("fail" in faults),
        FAULTS=faults,
        **preloading(modules),
    )


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("case", CASES)
def test_old_directory_is_untouched_when_the_new_one_gets_the_best_model(
    sandbox: Sandbox, case: str
) -> None:
    """The extension first fails before any save, and then after a kill of its main process."""
    run(sandbox, case, "v1 8 16")
    before = contents(sandbox.directory / "v1")
    run(sandbox, case, "v2 24 16", "--resume=latest", faults="fail-8")
    run(sandbox, case, "v2 24 16", faults="kill-13 fail-19")
    job = run(sandbox, case, "v2 24 16")
    assert contents(sandbox.directory / "v1") == before
    assert "BEST v2/" in job.shown, job.shown
    arguments = CASES[case][0], "plain", "24", "16"
    plain = run_source(sandbox, [sys.executable], SOURCE, "train", *arguments)
    assert result_line(job.out) == result_line(plain.out)
    names = [{path.name for path in contents(sandbox.directory / name)} for name in ("v2", "plain")]
    assert names[0] == names[1]


@pytest.mark.parametrize("case", ["ring", "restart"])
def test_best_model_is_loaded_from_the_old_directory(sandbox: Sandbox, case: str) -> None:
    run(sandbox, case, "v1 8 4")
    before = contents(sandbox.directory / "v1")
    job = run(sandbox, case, "v2 16 4", "--resume=latest", faults="kill-13")
    assert "BEST v1/checkpoint-4 True" in job.shown, job.shown
    assert contents(sandbox.directory / "v1") == before
    old, new = (sandbox.directory / name / "model.safetensors" for name in ("v1", "v2"))
    assert new.read_bytes() == old.read_bytes()


def test_lightning_spares_the_files_in_both_directories(sandbox: Sandbox) -> None:
    """Lightning itself would delete the old best model, because the new directory contains it."""
    run(sandbox, "Lightning's dirpath", "all/v1 8 16")
    (sandbox.directory / "all" / "last.ckpt").write_text("of another run")
    before = contents(sandbox.directory / "all")
    run(sandbox, "Lightning's dirpath", "all 16 16", "--resume=latest", faults="kill-11")
    assert contents(sandbox.directory / "all").items() > before.items()


def test_ring_keeps_a_directory_with_the_time_when_the_command_is_repeated(
    sandbox: Sandbox,
) -> None:
    run(sandbox, "ring", "out/TIME 16 4", faults="fail-7")
    run(sandbox, "ring", "out/TIME 16 4", faults="kill-10")
    (directory,) = {path.parent for path in sandbox.directory.glob("out/*/checkpoint-*")}
    assert (directory / "model.safetensors").exists()
