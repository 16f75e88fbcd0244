"""A DataLoader in a ring whose workers die and join.

The reference is a single worker without loader processes.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerDiverged
from support.loader_datasets import START_METHODS
from support.services.ledger_records import verify
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.loaders:train"


@pytest.mark.slow
@pytest.mark.parametrize("start_method", START_METHODS)
def test_loader_processes_give_identical_weights_when_workers_die_and_join(
    endpoint: Endpoint, tmp_path: Path, start_method: str
) -> None:
    expected = alone(SCRIPT, tmp_path)
    with WorkerGroup(endpoint, tmp_path, SCRIPT, processes=2, start_method=start_method) as group:
        group.verifies = True
        group.start("w0", "w1", "w2", hold={"w1": (3, 0), "w0": (9, 0)})
        group.world("w0", "w1", "w2")
        group.held("w1")
        loaders = {int(pid) for pid in (group.directory / "w1.loaders").read_text().split()}
        assert all(psutil.pid_exists(pid) for pid in loaders)
        group.kill("w1")
        group.world("w0", "w2")
        group.until(lambda: not any(map(psutil.pid_exists, loaders)))
        group.held("w0")
        group.start("w3")
        group.go("w0")
        group.world("w0", "w2", "w3")
        assert group.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), expected)
        proof = verify([received.event for received in group.events])
        assert proof.ok, proof.text()
        assert [(e.samples, e.is_exactly_once, e.method) for e in proof.epochs] == [
            (150, True, "drawn")
        ] * 2


@pytest.mark.slow
def test_worker_is_evicted_when_its_sampler_order_differs(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    expected = alone(SCRIPT, tmp_path, lies="nobody")
    with WorkerGroup(endpoint, tmp_path, SCRIPT, lies="w2") as group:
        group.start("w0", "w1", "w2")
        group.world("w0", "w1", "w2")
        group.until(lambda: group.failure("w2"))
        assert "sampler" in group.failure("w2")
        group.until(lambda: group.of(WorkerDiverged))
        assert group.of(WorkerDiverged)[0].worker == "w2"
        group.world("w0", "w1")
        assert group.finish("w0", "w1") == dict.fromkeys(("w0", "w1"), expected)


@pytest.mark.slow
def test_loader_process_cannot_join_when_it_imports_an_unguarded_script(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text("""
import reknit, torch
with reknit.join():
    list(torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="spawn"))
""")
    result = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert "called reknit.join() while it imported the script" in result.stderr
