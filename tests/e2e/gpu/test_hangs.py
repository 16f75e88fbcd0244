"""Hangs under NCCL are detected, and are attributed to the right node or to none."""

from __future__ import annotations

import importlib.metadata
import re

import pytest
from packaging.version import Version

from harness.sandbox import Command
from support.gpu_jobs import JOB, GpuJobs, results

pytestmark = pytest.mark.gpu


def root_causes(node: Command) -> list[str]:
    return re.findall(r"root cause: (.*)", node.shown)


def test_watchdog_timeout_checks_the_node_of_the_absent_rank_or_all_nodes(
    gpu_jobs: GpuJobs,
) -> None:
    """First the host of rank 1 hangs.

    Later its device hangs, after both ranks have enqueued the collective.
    """
    nodes = gpu_jobs.start_nodes("hang=6 gpu_hang=18 fault_timeout=6 every=4")
    nodes[0].until("root cause: ")
    assert "rank 1 did not reach all_reduce" in root_causes(nodes[0])[0], nodes[0].shown
    gpu_jobs.finish(*nodes)
    _, second = root_causes(nodes[0])
    assert "no node was identified" in second
    assert gpu_jobs.health_checks() == {"n0": 2, "n1": 3}
    environment = gpu_jobs.sandbox.env | {"REKNIT_HOME": str(gpu_jobs.sandbox.home / "n0")}
    report = gpu_jobs.sandbox.call("report", "--job", JOB, env=environment).shown
    assert "hang (node n1)" in report
    assert "(node n0)" not in report
    assert results(*nodes) == results(gpu_jobs.reference())


def test_watchdog_timeout_names_the_absent_rank_without_state(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run("no_state hang=6 fault_timeout=6", flags="--max-restarts 0", code=1)
    status = gpu_jobs.sandbox.json("status", "--job", JOB, code=None)
    assert status["failure"]["rank"] == 1, job.shown
    assert "in fault" in status["failure"]["traceback"]


def test_hang_before_the_first_collective_is_detected(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run(
        "no_state hang=setup seconds=120", flags="--stuck-after 8 --max-restarts 0", code=1
    )
    assert "rank 1 did not reach" in root_causes(job)[0], job.shown


def test_nccl2_gives_a_warning_only_if_torch_does_not_record_it(gpu_jobs: GpuJobs) -> None:
    if not hasattr(pytest.importorskip("torch.distributed"), "ProcessGroupNCCL2"):
        pytest.skip("this version of torch has no nccl2 backend")
    is_recorded = Version(importlib.metadata.version("torch")).release >= (2, 15)
    job = gpu_jobs.run("no_state item batches=2 hang=1 seconds=2", TORCH_DIST_USE_NCCL2="1")
    warnings = re.findall("hang detection in restart mode is disabled.*", job.shown)
    assert len(warnings) == (0 if is_recorded else 1), job.shown
    assert all("ProcessGroupNCCL2" in warning for warning in warnings)
