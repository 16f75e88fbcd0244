"""Ring mode gives the weights of a plain loop on every device and transport, for any block size and
failure history.

``make test-gpu`` and ``make test-cuda`` run the cases that are marked ``gpu``. The other cases need
no GPU.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from reknit.config.child_process_env import Endpoint
from support.scripts.on_device import plain_loop
from support.worker_group import WorkerGroup

GPUS = torch.cuda.device_count()


@pytest.fixture(
    params=[
        pytest.param(("cpu", "tcp"), id="cpu-tcp"),
        pytest.param(("fake", "tcp"), id="fake-tcp"),
        pytest.param(("fake", "gloo"), id="fake-gloo"),
        pytest.param(("cuda", "tcp"), id="cuda-tcp", marks=pytest.mark.gpu),
        pytest.param(("cuda", "nccl"), id="cuda-nccl", marks=pytest.mark.gpu),
    ]
)
def group(
    request: pytest.FixtureRequest, endpoint: Endpoint, tmp_path: Path
) -> Iterator[WorkerGroup]:
    device, transport = request.param
    with WorkerGroup(endpoint, tmp_path, "support.scripts.on_device:train", device=device) as group:
        group.transport, group.verifies = transport, True
        yield group


def assert_matches_plain_loop(group: WorkerGroup, block_size: int, *workers: str) -> None:
    expected = plain_loop(group.options["device"], block_size)
    trails = group.finish(*workers)
    assert trails[workers[0]] == expected
    assert all(trail.items() <= expected.items() for trail in trails.values())


def test_block_size_changes_the_rounding() -> None:
    assert plain_loop("cpu", 1) != plain_loop("cpu", 4)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "block_size"), [(1, 3), (2, 1), (2, 4), (5, 4)])
def test_weights_match_plain_loop(group: WorkerGroup, workers: int, block_size: int) -> None:
    if group.transport == "nccl" and GPUS > 1:
        workers = min(workers, GPUS)  # Only on a single GPU do the tests let NCCL share it.
    names = [f"w{number}" for number in range(workers)]
    group.start(*names, block_size=block_size)
    group.world(*names)
    assert_matches_plain_loop(group, block_size, *names)


@pytest.mark.slow
def test_weights_match_plain_loop_with_bf16_gradients(group: WorkerGroup) -> None:
    group.gradient_dtype = "bf16"
    group.start("w0", "w1", block_size=3)
    group.world("w0", "w1")
    expected = plain_loop(group.options["device"], 3, torch.bfloat16)
    assert group.finish("w0", "w1") == {"w0": expected, "w1": expected}
    assert expected != plain_loop(group.options["device"], 3)


@pytest.mark.parametrize("victim", ["w0", "w1"])
@pytest.mark.slow
def test_weights_match_plain_loop_when_a_worker_dies_inside_a_block_and_is_replaced(
    group: WorkerGroup, victim: str
) -> None:
    """With blocks of three slots, the second block is divided between the two workers."""
    (survivor,) = {"w0", "w1"} - {victim}
    group.start("w0", "w1", block_size=3, hold={victim: (2, 1), survivor: (5, 2)})
    group.world("w0", "w1")
    group.held(victim)
    group.kill(victim)
    group.world(survivor)
    group.held(survivor)
    group.start(victim, block_size=3)
    group.world(survivor, victim)
    group.go(survivor)
    assert_matches_plain_loop(group, 3, survivor, victim)
