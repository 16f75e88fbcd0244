"""A stream of unknown length in a ring whose workers die and join.

The reference is a single worker.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFinished
from support.services.ledger_records import verify
from support.worker_group import WorkerGroup, alone

SCRIPT = "support.scripts.streams:train"


@pytest.mark.parametrize("processes", [0, 2])
@pytest.mark.slow
def test_stream_gives_identical_weights_when_workers_die_and_join(
    endpoint: Endpoint, tmp_path: Path, processes: int
) -> None:
    expected = alone(SCRIPT, tmp_path)
    assert expected["ends"] == [[45, 1]]  # 91 rows, files 0 and 4, are 23 micro-batches
    with WorkerGroup(endpoint, tmp_path, SCRIPT, processes=processes) as group:
        group.verifies = True
        group.start("w0", "w1", "w2", hold={"w1": (20, 0), "w0": (30, 0)})
        group.world("w0", "w1", "w2")
        group.held("w1")
        group.kill("w1")
        group.world("w0", "w2")
        group.held("w0")
        group.start("w3")
        group.go("w0")
        group.world("w0", "w2", "w3")
        assert group.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), expected)
        assert {event.step for event in group.of(WorkerFinished)} == {46}
        proof = verify([received.event for received in group.events])
        assert proof.ok, proof.text()
        assert proof.steps == 46
