"""A stream on workers that die and come: the bits of one worker, and its end where nobody knew it would be."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit.config.child_process_env import Endpoint
from reknit.events import WorkerFinished
from reknit.ledger.exactly_once import verify
from support.worker_group import Crew, alone

SCRIPT = "support.scripts.streams:train"


@pytest.mark.parametrize("processes", [0, 2])
def test_a_stream_goes_on_where_a_dead_worker_was(endpoint: Endpoint, tmp_path: Path, processes: int) -> None:
    right = alone(SCRIPT, tmp_path)
    assert right["ends"] == [[45, 1]]  # 91 rows, files 0 and 4, are 23 micro-batches
    with Crew(endpoint, tmp_path, SCRIPT, processes=processes) as crew:
        crew.verifies = True
        crew.start("w0", "w1", "w2", hold={"w1": (20, 0), "w0": (30, 0)})
        crew.world("w0", "w1", "w2")
        crew.held("w1")
        crew.kill("w1")
        crew.world("w0", "w2")
        crew.held("w0")
        crew.start("w3")
        crew.go("w0")
        crew.world("w0", "w2", "w3")
        assert crew.finish("w0", "w2", "w3") == dict.fromkeys(("w0", "w2", "w3"), right)
        assert {event.step for event in crew.of(WorkerFinished)} == {46}
        proof = verify([received.event for received in crew.events])
        assert proof.ok, proof.text()
        assert proof.steps == 46
