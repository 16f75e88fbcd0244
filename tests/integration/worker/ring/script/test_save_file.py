"""Tests that `ring.save` writes a file once and atomically."""

from __future__ import annotations

from pathlib import Path
from pickle import PicklingError

import pytest
import torch

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from support.worker_group import WorkerGroup

SCRIPT = "support.scripts.saves_each_step:train"


@pytest.mark.slow
def test_only_main_process_writes(endpoint: Endpoint, tmp_path: Path) -> None:
    path = tmp_path / "best.pt"
    with WorkerGroup(endpoint, tmp_path, SCRIPT, path=str(path)) as group:
        group.start("w0", "w1")
        group.world("w0", "w1")
        assert group.finish("w0", "w1") == {"w0": [True] * 4, "w1": [False] * 4}
    found = torch.load(path)
    assert found["step"] == 3
    assert torch.equal(found["much"], torch.full((5000,), 3.0))
    assert [p.name for p in tmp_path.iterdir() if p.is_file()] == ["best.pt"]


@pytest.mark.slow
def test_peer_repeats_the_write_in_which_the_main_process_dies(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    path = tmp_path / "best.pt"
    with WorkerGroup(endpoint, tmp_path, SCRIPT, path=str(path)) as group:
        group.start("w0", "w1", hold={"w0": (1, -1)})
        group.world("w0", "w1")
        group.held("w0")
        group.want("w0", point="writing")
        group.go("w0")
        group.held("w0", point="writing")
        assert torch.load(path)["step"] == 1
        group.kill("w0")
        assert torch.load(path)["step"] == 1
        group.world("w1")
        wrote = group.finish("w1")["w1"]
        assert wrote == [False, False, True, True]
    assert torch.load(path)["step"] == 3


@pytest.mark.slow
def test_evicted_main_process_does_not_overwrite_the_file_of_its_successor(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    path = tmp_path / "best.pt"
    with WorkerGroup(endpoint, tmp_path, SCRIPT, path=str(path)) as group:
        group.start("w0", "w1", hold={"w0": (1, -1)})
        group.world("w0", "w1")
        group.held("w0")
        group.want("w0", point="writing")
        group.go("w0")
        group.held("w0", point="writing")
        group.world("w1")
        group.finish("w1")
        group.go("w0", point="writing")
        group.until(lambda: [each for each in tmp_path.iterdir() if each.is_file()] == [path])
    assert torch.load(path)["step"] == 3


def test_failed_save_raises_and_keeps_previous_file(tmp_path: Path) -> None:
    path = tmp_path / "best.pt"
    with reknit.join(reknit.State(model=torch.nn.Linear(1, 1))) as ring:
        with pytest.raises(UsageError, match="before the first training step"):
            ring.save(torch.ones(3), path)
        next(ring.steps([0, 1], micro_batch=1))
        assert ring.save(torch.ones(3), path)
        with pytest.raises((AttributeError, PicklingError)):  # PicklingError since Python 3.14.
            ring.save(lambda: 0, path)
        assert torch.equal(torch.load(path), torch.ones(3))
        assert list(tmp_path.iterdir()) == [path]
        assert ring.save(torch.ones(3), tmp_path / "a" / "new directory" / "best.pt")
        with pytest.raises(FileExistsError):
            ring.save(torch.ones(3), path / "best.pt")  # The parent path is a file.


@pytest.mark.slow
@pytest.mark.parametrize("dies", [False, True])
def test_peers_write_after_the_final_evaluation_only_if_the_ring_broke(
    endpoint: Endpoint, tmp_path: Path, *, dies: bool
) -> None:
    path = tmp_path / "final.pt"
    script = "support.scripts.saves_each_step:evaluate_and_save"
    with WorkerGroup(endpoint, tmp_path, script, path=str(path)) as group:
        group.start("w0", "w1", "w2", hold={"w0": (2, -1)} if dies else {})
        group.world("w0", "w1", "w2")
        if dies:
            group.held("w0")
            group.kill("w0")
        else:
            assert group.finish("w0") == {"w0": True}
        assert group.finish("w1", "w2") == {"w1": dies, "w2": dies}
    assert torch.load(path) == {"score": 1.0}
