"""A DataLoader in a ring whose workers die and join. The reference is a single worker without loader processes."""

from __future__ import annotations

from pathlib import Path

import psutil

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerDiverged
from reknit.ledger.exactly_once import verify
from support.worker_group import Crew, alone, until

SCRIPT = "support.scripts.loaders:train"


def test_loader_processes_give_identical_weights_when_workers_die_and_join(endpoint: Endpoint, tmp_path: Path) -> None:
    expected = alone(SCRIPT, tmp_path)
    with Crew(endpoint, tmp_path, SCRIPT, processes=2) as crew:
        crew.verifies = True
        crew.start("w0", "w1", "w2", hold={"w1": (3, 0), "w0": (9, 0)})
        crew.world("w0", "w1", "w2")
        crew.held("w1")
        loaders = {int(pid) for pid in (crew.folder / "w1.loaders").read_text().split()}
        assert all(psutil.pid_exists(pid) for pid in loaders)
        crew.kill("w1")
        crew.world("w0", "w2")
        until(lambda: not any(map(psutil.pid_exists, loaders)), lambda: f"{loaders} have ended")
        crew.held("w0")
        crew.start("w3")
        crew.go("w0")
        crew.world("w0", "w2", "w3")
        assert crew.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), expected)
        proof = verify([received.event for received in crew.events])
        assert proof.ok, proof.text()
        assert [(e.samples, e.once, e.how) for e in proof.epochs] == [(150, True, "drawn")] * 2


def test_worker_is_evicted_when_its_sampler_order_differs(endpoint: Endpoint, tmp_path: Path) -> None:
    expected = alone(SCRIPT, tmp_path, lies="nobody")
    with Crew(endpoint, tmp_path, SCRIPT, lies="w2") as crew:
        crew.start("w0", "w1", "w2")
        crew.world("w0", "w1", "w2")
        until(lambda: crew.failure("w2"), crew.story)
        assert "sampler" in crew.failure("w2")
        until(lambda: crew.of(WorkerDiverged), crew.story)
        assert crew.of(WorkerDiverged)[0].worker == "w2"
        crew.world("w0", "w1")
        assert crew.finish("w0", "w1") == dict.fromkeys(("w0", "w1"), expected)
