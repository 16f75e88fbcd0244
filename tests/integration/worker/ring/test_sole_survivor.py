"""Who is left alone with an old state, or with none, after others had gone on and saved more than it has."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reknit.checkpoint.manifest import directory_name, file_numbers, write_manifest
from reknit.config.child_process_env import Endpoint
from reknit.events import CheckpointRequested, CheckpointRestored, CheckpointWritten
from support.cases import SEED
from support.checkpoints import manifest_of
from support.worker_group import Crew, alone, until

SCRIPT, CASE = "support.cases:train", "many"
SAVED = 6  # steps in the checkpoint


def commit(crew: Crew, checkpoint: str) -> None:
    """Write the manifest once all files are there, as the service does."""

    def whole() -> bool:
        there = crew.of(CheckpointWritten)
        return bool(there) and {e.chunk for e in there} == set(file_numbers(there[0].chunks))

    until(whole, crew.story)
    made = manifest_of(crew.folder, crew.of(CheckpointWritten), run=crew.run)
    folder = crew.folder / "checkpoints" / crew.job / directory_name(SAVED, checkpoint)
    write_manifest(folder, msgspec.structs.replace(made, job=crew.job, seed=SEED))


@pytest.mark.parametrize("learns", [True, False], ids=["it was learning", "it still has an old state"])
@pytest.mark.slow
def test_the_run_goes_on_from_the_newest_checkpoint(endpoint: Endpoint, tmp_path: Path, *, learns: bool) -> None:
    with Crew(endpoint, tmp_path, SCRIPT, case=CASE, checkpoints=True) as crew:
        crew.start("w0", "w1", hold={"w0": (SAVED + 2, 0), "w1": (2, 0)})
        crew.world("w0", "w1")
        crew.held("w1")
        crew.publish(CheckpointRequested(checkpoint="run-1-1", at_step=SAVED, reason="test"))
        crew.world("w0")  # w1 is frozen, and left out
        crew.held("w0")
        commit(crew, "run-1-1")
        if learns:  # w0 is in a micro-batch: it can copy nothing
            crew.go("w1")
            until(lambda: crew.pulses["w1"].phase == "learn", crew.story)
            crew.kill("w0")
        else:
            crew.kill("w0")
            crew.pause()
            crew.go("w1")
        until(lambda: crew.registered("w1").incarnation == 2, crew.story)
        crew.world("w1")
        until(lambda: crew.processes["w1"].exitcode is not None, crew.story, 20.0)
        assert "the script here is in step 2" in crew.failure("w1")
        crew._incarnations["w1"] = 2
        crew.start("w1")  # as its agent does
        crew.world("w1")
        result = crew.finish("w1")["w1"]
        assert [(e.step, e.checkpoint) for e in crew.of(CheckpointRestored)] == [(SAVED, "run-1-1")]
    assert result["final"] == alone(SCRIPT, tmp_path, case=CASE)["final"]
