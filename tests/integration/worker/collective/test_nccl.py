"""NCCL tests, which are skipped without a GPU.

The reduction, the process group, worker failures and complete runs are also tested on CPUs with gloo.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from reknit.config.child_process_env import Endpoint
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.collective.transport import TransportChoice
from support.worker_group import WorkerGroup

GPUS = torch.cuda.device_count() if torch.cuda.is_available() else 0
SCRIPT = "support.scripts.on_gpu:train"
pytestmark = [pytest.mark.gpu, pytest.mark.skipif(GPUS < 1, reason="NCCL requires a GPU")]


def trained(endpoint: Endpoint, directory: Path, transport: str, *names: str) -> set[str]:
    """Return the final digests of the workers in a failure-free run."""
    with WorkerGroup(endpoint, directory, SCRIPT, gpus=GPUS) as group:
        group.transport = transport
        group.start(*names)
        group.world(*names)
        return {result["final"] for result in group.finish(*names).values()}


def test_single_worker_result_matches_tcp(endpoint: Endpoint, tmp_path: Path) -> None:
    assert trained(endpoint, tmp_path, "nccl", "w0") == trained(endpoint, tmp_path, "tcp", "w0")


def test_flat_buffers_are_page_locked() -> None:
    shape = TransportChoice("tcp", [torch.zeros(1, device="cuda:0")]).buffer_shape(Shape((Section("f4", 0, 64),)))
    assert torch.from_numpy(shape.empty()).is_pinned()


@pytest.mark.skipif(GPUS < 2, reason=f"NCCL requires one GPU per worker; found {GPUS}")
def test_result_matches_tcp_after_worker_failure(endpoint: Endpoint, tmp_path: Path) -> None:
    names = [f"w{number}" for number in range(min(GPUS, 4))]
    baseline = trained(endpoint, tmp_path, "tcp", "w0")
    assert trained(endpoint, tmp_path, "nccl", *names) == baseline
    with WorkerGroup(endpoint, tmp_path, SCRIPT, gpus=GPUS) as group:
        group.transport = "nccl"
        group.start(*names, hold={"w1": (5, 0)})
        group.world(*names)
        group.held("w1")
        group.kill("w1")
        rest = [name for name in names if name != "w1"]
        group.world(*rest)
        assert {result["final"] for result in group.finish(*rest).values()} == baseline
