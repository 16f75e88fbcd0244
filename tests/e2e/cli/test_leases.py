"""A job of leased shards alone, as people start it: no ring, no model."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from support.agents import until
from support.launchers import WITHOUT_TORCH, Place

# Each shard leaves a line in a file of its own; what is to go wrong with it says the second argument.
SCRIPT = """
import os, pathlib, signal, sys, time
import reknit

folder, wrong = pathlib.Path(sys.argv[1]), sys.argv[2]
for shard in reknit.lease("files", [f"f{n}" for n in range(int(sys.argv[3]))], size=2):
    first = not (folder / shard[0]).exists()
    with (folder / shard[0]).open("a") as file:
        print(os.getpid(), file=file)
    if shard[0] == "f4" and wrong == "raise":
        raise ValueError("f4 is odd")
    if shard[0] == "f4" and wrong == "die" and first:
        os.kill(os.getpid(), signal.SIGKILL)
    while wrong == "wait" and not (folder / "go").exists():
        time.sleep(0.01)
print("all done")
"""


@pytest.fixture(autouse=True)
def scripts_need_no_torch(place: Place) -> None:
    place.env |= WITHOUT_TORCH


def test_a_worker_dies_and_another_does_its_shard(place: Place) -> None:
    script, out = place.script("s.py", SCRIPT), place.folder / "out"
    out.mkdir()
    run = place.call("run", "--job", "j", "--nproc-per-node", "2", str(script), str(out), "die", "20")
    assert "reknit: completed: j" in run.err
    assert "reknit:   files: 10 of 10 shards done" in run.err
    lines = {file.name: len(file.read_text().splitlines()) for file in out.iterdir()}
    assert len(lines) == 10
    assert lines["f4"] == 2
    (told,) = place.json("shards", "ls")
    assert (told["lease"], told["shards"], told["done"], told["set_aside"]) == ("files", 10, 10, 0)
    place.nothing_left()


@pytest.mark.slow
def test_a_shard_that_fails_ends_the_job_last_and_is_all_that_the_next_run_does(place: Place) -> None:
    script, out = place.script("s.py", SCRIPT), place.folder / "out"
    out.mkdir()
    command = ("run", "--job", "j", "--nproc-per-node", "2", str(script), str(out), "raise", "20")
    run = place.call(*command, code=1)
    assert "1 shard of lease 'files' failed too often, all others are done: shard 2: ValueError: f4 is odd" in run.shown
    (row,) = place.json("shards", "show", "files")
    assert (row["shards"], row["state"], row["reason"]) == ("2", "set aside", "ValueError: f4 is odd")
    place.script("s.py", SCRIPT.replace('"f4" and wrong == "raise"', '"f99"'))
    before = {file.name: file.read_text() for file in out.iterdir()}
    again = place.call(*command)
    assert "reknit: lease files goes on: 9 of 10 shards were done by a run before; --resume never" in again.err
    assert [file.name for file in out.iterdir() if file.read_text() != before[file.name]] == ["f4"]


@pytest.mark.slow
def test_it_goes_on_after_all_of_it_was_killed(place: Place) -> None:
    script, out = place.script("s.py", SCRIPT), place.folder / "out"
    out.mkdir()
    command = ("run", "--job", "j", "--nproc-per-node", "2", str(script), str(out), "wait", "20")
    run = place.start(*command)
    until(lambda: len(list(out.iterdir())) == 2, "both are at work")
    assert place.json("status")["leases"][0]["held"] == 2
    run.signal(signal.SIGKILL)
    run.wait()
    place.nothing_left()
    (out / "go").touch()
    again = place.call(*command)
    assert place.json("shards", "ls")[0]["done"] == 10, again.shown


def test_files_that_were_read_are_kept_inside_the_home(place: Place) -> None:
    script = place.script("s.py", "import reknit\nreknit.open(__file__).close()")
    place.call("run", "--job", "j", str(script))
    kept = Path(place.env["REKNIT_HOME"]).glob("data/data/*/*")
    assert [file.read_bytes() for file in kept] == [script.read_bytes()]
