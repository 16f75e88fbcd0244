"""The same command resumes a job's unfinished run. For object stores, see test_object_store.py."""

from __future__ import annotations

import json
import shutil
import signal
from typing import Any

import pytest

from reknit.checkpoint.manifest import Manifest, StoredFile, list_manifests, write_manifest
from support.launchers import WITHOUT_TORCH, Command, Place
from support.runs.tiny import TINY

pytestmark = pytest.mark.timeout(240)
SCRIPT = """
import pathlib, time
print("started", flush=True)
while not pathlib.Path("gate").exists():
    time.sleep(0.02)
"""


def start(place: Place, *arguments: str, home: str = "") -> Command:
    place.script("plain.py", SCRIPT)
    env = place.env | WITHOUT_TORCH | {"REKNIT_HOME": f"{place.home}{home}"}
    return place.start("run", "--checkpoint-dir", "saved", *arguments, env=env)


def record(place: Place) -> Any:
    return json.loads((place.folder / "saved/t/run.json").read_text())


def interrupt(place: Place, *arguments: str, home: str = "", step: int = 0) -> Any:
    """Start a run, kill all of its processes, and return its record. With ``step``, give the run a checkpoint."""
    start(place, *arguments, home=home).until("started")
    place.clean()
    if step:
        run = record(place)["run"]
        index, chunk = StoredFile(-1, "index-w.msgpack", 0, ""), StoredFile(0, "chunk-00000-w.safetensors", 0, "")
        manifest = Manifest(f"{run}-1", step, "t", run, step, index, (chunk,))
        (directory := place.folder / "saved/t" / manifest.directory).mkdir()
        write_manifest(directory, manifest)
    return record(place)


def test_different_arguments_start_a_new_run_when_there_is_no_checkpoint(place: Place) -> None:
    first = interrupt(place, "--job", "t", "plain.py", "a")
    second = interrupt(place, "--job", "t", "plain.py", "b")
    assert (second["run"] != first["run"], second["resume_run"]) == (True, "")


@pytest.mark.parametrize("new_machine", [False, True])
def test_same_command_resumes_and_different_arguments_need_an_override(place: Place, new_machine: bool) -> None:
    first = interrupt(place, "--job", "t", "plain.py", "a", step=5)
    if new_machine:
        shutil.rmtree(place.home)
    refused = start(place, "--job", "t", "plain.py", "b")
    assert refused.wait() == 2
    assert "add --resume latest to resume that run with this command, add --resume never" in refused.shown
    assert interrupt(place, "--job", "t", "plain.py", "a")["resume_run"] == first["run"]
    assert interrupt(place, "--job", "t", "--resume", "latest", "plain.py", "b")["resume_run"] == first["run"]
    assert interrupt(place, "--job", "t", "--resume", "never", "plain.py", "b")["resume_run"] == ""


def test_first_machine_resumes_the_run_of_the_second_machine(place: Place) -> None:
    first = interrupt(place, "--job", "t", "plain.py", step=5)
    second = interrupt(place, "--job", "t", "plain.py", home="-b", step=9)
    third = interrupt(place, "--job", "t", "plain.py")
    assert (third["resume_run"], third["first_run"]) == (second["run"], first["run"])


@pytest.mark.slow
def test_simultaneous_launches_write_and_resume_separate_runs(place: Place) -> None:
    """The second launch resumes the first one's run while that is still training. The first one commits last."""
    place.script("tiny.py", TINY)

    def launch(home: str) -> Command:
        flags = ("--job", "t", "--checkpoint-dir", "saved", "--checkpoint-every-steps", "10", "--keep", "10000")
        env = place.env | {"REKNIT_HOME": f"{place.home}{home}"}
        command = place.start("run", *flags, "tiny.py", "gate", "100000", env=env)
        command.until("written: ", 120.0)
        return command

    first = launch("")
    first_run = record(place)["run"]
    assert "checkpoint.restored" not in {row["event"]["kind"] for row in place.json("events", "--job", "t")}
    second = launch("-b")
    second_run = record(place)["run"]
    assert second_run != first_run == record(place)["resume_run"]
    for command in (second, first):
        command.process.send_signal(signal.SIGINT)
        command.wait()

    saved = [item.manifest for item in list_manifests(place.folder / "saved", "t") if item.manifest is not None]
    assert saved[0].run == first_run
    for command, run in ((first, first_run), (second, second_run)):
        written = [line for line in command.shown.splitlines() if "written: " in line]
        assert all(run in line for line in written), command.shown
    latest = next(manifest for manifest in saved if manifest.run == second_run)
    assert f"restored from checkpoint {latest.checkpoint} " in launch("-c").shown


def test_run_is_new_without_job_flag(place: Place) -> None:
    interrupt(place, "--rdzv-id", "t", "plain.py", step=5)
    assert interrupt(place, "--rdzv-id", "t", "plain.py")["resume_run"] == ""


def test_damaged_record_is_an_error_unless_resume_never_is_given(place: Place) -> None:
    (place.folder / "saved/t").mkdir(parents=True)
    (place.folder / "saved/t/run.json").write_text("{")
    place.open("gate")
    refused = start(place, "--job", "t", "plain.py")
    assert refused.wait() != 0
    assert "failed to read the record of the job's latest run" in refused.shown
    assert start(place, "--job", "t", "--resume", "never", "plain.py").wait() == 0
    assert record(place)["completed"]
