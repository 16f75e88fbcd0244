"""With `reknit.lightning.attach`, an interrupted job gives the result of the script without that
call under torchrun.

`starts` lists the epoch and the batch at which each attempt starts. After a kill, a job repeats one
completed step, so that it can compare that step with the original, unless the Trainer has saved it.
"""

from __future__ import annotations

import collections
import json
import signal
from pathlib import Path
from typing import Any

import pytest

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.framework_jobs import Reference, preloading, run_references, script_source
from support.launcher_comparison import start

SCRIPT = "lightning_attached"
BATCH_SIZE, BATCHES, WORKERS = 4, 13, 2


@pytest.fixture(scope="module")
def references(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source = script_source(SCRIPT)
    cases = ("ddp", "fsdp", "manual", "resize")
    jobs = {case: Reference(source, variables={"CASE": case}) for case in cases}
    return run_references(
        tmp_path_factory.mktemp("torchrun"), "lightning.pytorch,pytorch_lightning", jobs
    )


def launch(sandbox: Sandbox, case: str, ranks: int = 3, **variables: str) -> Command:
    # The script imports `lightning` in every case.
    preload = preloading("lightning,pytorch_lightning" if case == "manual" else "lightning")
    launcher = reknit_run(ranks, "--job=lightning", "--max-restarts=10", f"--grace={TIMEOUT}")
    return start(sandbox, launcher, SCRIPT, "out", CASE=case, **preload, **variables)


def complete(sandbox: Sandbox, case: str, ranks: int = 3, **variables: str) -> Command:
    job = launch(sandbox, case, ranks, **variables)
    assert job.wait(TIMEOUT) == 0, job.shown
    assert "reknit: warning" not in job.shown, job.shown
    sandbox.assert_no_processes()
    return job


def stop(sandbox: Sandbox, case: str, point: str, **variables: str) -> Command:
    """Run the job until it reaches a point, and then send SIGTERM to the launcher."""
    job = launch(sandbox, case, STOP_AT=point, **variables)
    out = sandbox.directory / "out"
    until(
        lambda: len(list(out.glob("waiting-*"))) == 3 or job.process.poll() is not None,
        point,
        TIMEOUT,
    )
    job.signal(signal.SIGTERM)
    assert job.wait(TIMEOUT) != 0, job.shown
    assert "before stopping" in job.shown, job.shown
    assert "reknit: warning" not in job.shown, job.shown
    sandbox.assert_no_processes()
    return job


def records(out: Path, name: str, rank: int = 0) -> list[Any]:
    return [json.loads(line) for line in (out / f"{name}-{rank}").read_text().splitlines()]


def assert_same_results(sandbox: Sandbox, expected: Path) -> None:
    """Compare the weights, counters and checkpoint files, and the metrics at the end of every
    epoch.
    """
    actual = sandbox.directory / "out"
    for rank in range(3):
        epochs = dict(records(expected, "metrics", rank))
        for epoch, metrics in records(actual, "metrics", rank):
            assert metrics == epochs[epoch], f"epoch {epoch}"
        assert records(actual, "result", rank) == records(expected, "result", rank)


def test_ddp_resumes_exactly_after_kills_and_a_planned_stop(
    sandbox: Sandbox, references: Path
) -> None:
    """The script has loader workers, accumulation, plateau schedulers, early stopping and two
    `ModelCheckpoint`s.
    """
    stop(sandbox, "ddp", "1:8", KILL_AT="0:11,save-6,1:1")
    complete(sandbox, "ddp", KILL_AT="validation-13,save-15,end")

    out = sandbox.directory / "out"
    # The last attempt repeats the step at which the script has decided to stop early.
    assert records(out, "starts") == ["0:0", "0:10", "0:10", "0:12", "1:10", "1:10", "1:12", "2:10"]
    [result] = records(references / "ddp", "result")
    assert result["step"] < 9 * 7, "the reference must stop early"
    assert_same_results(sandbox, references / "ddp")
    # The third attempt resumes at batch 10 and ends the epoch. It may load one earlier batch for
    # each worker.
    loaded = records(out, "loaded")
    attempt = [index for index, entry in enumerate(loaded) if entry == "attempt"][2]
    count = loaded.index("epoch end", attempt) - attempt - 1
    assert (BATCHES - 10) * BATCH_SIZE <= count <= (BATCHES - 10 + WORKERS) * BATCH_SIZE


def test_fsdp2_resumes_exactly_from_a_stream_without_a_length(
    sandbox: Sandbox, references: Path
) -> None:
    """The resumes are in mid-epoch, at the last batch of an epoch, and at its first batch."""
    complete(sandbox, "fsdp", KILL_AT="0:5,0:end,1:1,2:3")
    assert records(sandbox.directory / "out", "starts") == ["0:0", "0:2", "0:10", "1:0", "2:0"]
    assert_same_results(sandbox, references / "fsdp")


def test_manual_optimization_resumes_exactly_with_pytorch_lightning(
    sandbox: Sandbox, references: Path
) -> None:
    """The script carries gradients across batches, reloads its loader, and has a sampler that
    Lightning wraps.
    """
    complete(sandbox, "manual", KILL_AT="0:4,1:1,1:7,2:end")
    # An epoch ends inside an accumulation, so the next snapshot follows the first optimizer step of
    # the next epoch.
    assert records(sandbox.directory / "out", "starts") == ["0:0", "0:3", "0:9", "1:6", "2:9"]
    assert_same_results(sandbox, references / "manual")


def samples_by_step(out: Path) -> dict[int, list[int]]:
    steps = collections.defaultdict(list)
    for rank in range(3):
        for step, indices in records(out, "samples", rank):
            steps[step] += indices
    return {step: sorted(indices) for step, indices in steps.items()}


def test_resize_keeps_the_global_batch_or_is_rejected(sandbox: Sandbox, references: Path) -> None:
    stop(sandbox, "resize", "1:3")
    rejected = launch(sandbox, "resize", 2, ACCUMULATION="4")
    assert rejected.wait(TIMEOUT) != 0, rejected.shown
    assert "would change its global batch of 24 samples" in rejected.shown
    complete(sandbox, "resize", 2, KILL_AT="1:13")

    out = sandbox.directory / "out"
    assert records(out, "starts") == ["0:0", "1:6", "1:9"]
    expected = samples_by_step(references / "resize")
    assert {
        step: sorted(set(indices)) for step, indices in samples_by_step(out).items()
    } == expected
    [result], [uninterrupted] = records(out, "result"), records(references / "resize", "result")
    assert (result["step"], result["lr"]) == (uninterrupted["step"], uninterrupted["lr"])
    # The gradients are added in another order.
    for name, values in uninterrupted["weights"].items():
        assert result["weights"][name] == pytest.approx(values, abs=1e-4)
