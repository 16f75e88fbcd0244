"""Tests how many bytes a step copies between the fake device and the host."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from support.worker_group import WorkerGroup


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "least", "most"), [("tcp", 1.0, 1.1), ("gloo", 0.0, 0.05)])
def test_traffic_per_step_is_within_its_budget(
    endpoint: Endpoint, tmp_path: Path, transport: str, least: float, most: float
) -> None:
    """Each worker has four micro-batches. The limits are in gradient sizes, for each direction."""
    with WorkerGroup(endpoint, tmp_path, "support.scripts.device_traffic:train") as group:
        group.transport, group.verifies = transport, True
        group.start("w0", "w1")
        group.world("w0", "w1")
        for traffic in group.finish("w0", "w1").values():
            assert least <= traffic["to_host"] <= most
            assert least <= traffic["to_device"] <= most
