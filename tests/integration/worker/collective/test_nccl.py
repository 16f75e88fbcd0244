"""NCCL, wherever a GPU is; without one these tests say that they did not run, and why.

All that does not need a GPU is tested over gloo, on processors: the fold, the group, deaths in it, whole runs.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from reknit.config.child_process_env import Endpoint
from reknit.worker.collective.flat_layout import Section, Shape
from reknit.worker.collective.transport import TransportChoice
from support.worker_group import Crew

GPUS = torch.cuda.device_count() if torch.cuda.is_available() else 0
SCRIPT = "support.scripts.on_gpu:train"
pytestmark = [pytest.mark.gpu, pytest.mark.skipif(GPUS < 1, reason="no GPU here: NCCL cannot run")]


def trained(endpoint: Endpoint, folder: Path, transport: str, *names: str) -> set[str]:
    """What workers end with that nothing happens to."""
    with Crew(endpoint, folder, SCRIPT, gpus=GPUS) as crew:
        crew.transport = transport
        crew.start(*names)
        crew.world(*names)
        return {result["final"] for result in crew.finish(*names).values()}


def test_one_worker_has_the_bits_of_tcp(endpoint: Endpoint, tmp_path: Path) -> None:
    assert trained(endpoint, tmp_path, "nccl", "w0") == trained(endpoint, tmp_path, "tcp", "w0")


def test_flat_buffers_are_page_locked() -> None:
    shape = TransportChoice("tcp", [torch.zeros(1, device="cuda:0")]).buffer_shape(Shape((Section("f4", 0, 64),)))
    assert torch.from_numpy(shape.empty()).is_pinned()


@pytest.mark.skipif(GPUS < 2, reason=f"NCCL needs one GPU a member, and here are {GPUS}")
def test_a_death_between_gpus_leaves_the_bits_of_tcp(endpoint: Endpoint, tmp_path: Path) -> None:
    names = [f"w{number}" for number in range(min(GPUS, 4))]
    calm = trained(endpoint, tmp_path, "tcp", "w0")
    assert trained(endpoint, tmp_path, "nccl", *names) == calm
    with Crew(endpoint, tmp_path, SCRIPT, gpus=GPUS) as crew:
        crew.transport = "nccl"
        crew.start(*names, hold={"w1": (5, 0)})
        crew.world(*names)
        crew.held("w1")
        crew.kill("w1")
        rest = [name for name in names if name != "w1"]
        crew.world(*rest)
        assert {result["final"] for result in crew.finish(*rest).values()} == calm
