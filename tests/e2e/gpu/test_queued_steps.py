"""Tests the durations and step counts of a script whose host runs ahead of the device."""

from __future__ import annotations

import itertools
import re
import signal

import pytest

from harness.sandbox import Command, until_or_exit
from support.gpu_jobs import GpuJobs, Reference, reports

pytestmark = pytest.mark.gpu


def test_sigterm_saves_within_a_few_steps(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.start("gpu=2 batches=100 item=forward trace", flags="--shutdown-timeout 20")
    job.until('STEP {"step": 3,')
    job.signal(signal.SIGTERM)
    launched = len(reports("STEP", job)[0])
    gpu_jobs.finish(job, code=128 + signal.SIGTERM)
    saved = re.search(r"saved step (\d+) before stopping", job.shown)
    assert saved, job.shown
    assert int(saved[1]) <= launched + 2, job.shown


def test_snapshot_cost_excludes_queued_kernels(gpu_jobs: GpuJobs) -> None:
    """The automatic interval is proportional to this cost.

    The first snapshots follow steps that have synchronized.
    """
    job = gpu_jobs.start("gpu=1.5 item=forward every=3", REKNIT_LOG_LEVEL="debug")

    def costs() -> list[float]:
        found = re.findall(r"snapshot taken.*step=(\d+) +rank=0 .*seconds=([\d.]+)", job.shown)
        return [float(seconds) for step, seconds in found if int(step) >= 9]

    def has_short_snapshot() -> bool:
        # Queued kernels would delay every snapshot, and load only some.
        return any(cost < 0.75 for cost in costs())

    until_or_exit(
        [job], lambda: has_short_snapshot() or len(costs()) >= 5, "the snapshots from step 9"
    )
    assert has_short_snapshot(), job.shown


def counts_after_step(job: Command | Reference, counter: str) -> dict[int, int]:
    """Return the increase of a counter from the end of each step's body to the end of the next
    one.
    """
    pairs = itertools.pairwise(reports("STEP", job)[0])
    return {before["step"]: after[counter] - before[counter] for before, after in pairs}


@pytest.mark.emulated
@pytest.mark.parametrize(
    ("item", "allowed_waits"), [("item=forward", 0), ("", 1)], ids=["item", "no_item"]
)
def test_ordinary_step_adds_no_synchronization(
    gpu_jobs: GpuJobs, item: str, allowed_waits: int
) -> None:
    """Each of these long steps is a coordination point, which waits for the previous step unless
    the script has.
    """
    options = f"{item} batches=7 layers=8 trace"
    job = gpu_jobs.run(f"{options} gpu=0.55 every=100", REKNIT_LOG_LEVEL="debug")
    reference = gpu_jobs.reference(f"{options} gpu=0.01")
    recorded = {int(step) for step in re.findall(r"step recorded.*step=(\d+)", job.shown)}
    before_recorded_batch = {step - 1 for step in recorded}
    around_epoch_start = {1, 7, 8, 14, 15}  # An inner loop samples the weights when it starts.
    ordinary = set(range(1, 21)) - recorded - before_recorded_batch - around_epoch_start
    assert ordinary, job.shown
    for counter, allowed in [("launches", 0), ("syncs", allowed_waits)]:
        actual = counts_after_step(job, counter)
        expected = counts_after_step(reference, counter)
        added = {step: actual[step] - expected[step] for step in ordinary}
        assert max(added.values()) <= allowed, (counter, added, recorded)
    # A wait for the latest step would empty the queue every time. A busy machine can do so
    # occasionally.
    is_idle_after = reports("IDLE", job)[0]
    assert not all(is_idle_after[step] for step in ordinary), job.shown
