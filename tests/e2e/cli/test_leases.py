"""Jobs that only process leased shards, without a ring or a model."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from harness.sandbox import WITHOUT_TORCH, Sandbox
from harness.state_directory import cached_data
from harness.waiting import TIMEOUT, until
from support.runs.probes import events, poll

# Each attempt at a shard appends a line to that shard's file. The files "kill" and "raise" inject
# faults into f4.
SCRIPT = """
import os, pathlib, signal, time
import reknit

reknit.open(__file__).close()
for shard in reknit.lease("files", [f"f{n}" for n in range(20)], size=2):
    with open(f"attempts/{shard[0]}", "a") as file:
        print(os.getpid(), file=file)
    while not pathlib.Path("gate").exists():
        time.sleep(0.05)
    if shard[0] == "f4" and pathlib.Path("raise").exists():
        raise ValueError("f4 is damaged")
    if shard[0] == "f4" and pathlib.Path("kill").exists():
        pathlib.Path("kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture(autouse=True)
def script(sandbox: Sandbox) -> Path:
    sandbox.env |= WITHOUT_TORCH
    (sandbox.directory / "attempts").mkdir()
    return sandbox.script("s.py", SCRIPT)


def attempts(sandbox: Sandbox) -> dict[str, int]:
    return {
        file.name: len(file.read_text().splitlines())
        for file in (sandbox.directory / "attempts").iterdir()
    }


def test_all_shards_complete_when_the_launcher_and_later_a_worker_are_killed(
    sandbox: Sandbox, script: Path
) -> None:
    first = sandbox.start("run", "--ring", "--job", "j", "--nproc-per-node", "2", "s.py")
    until(lambda: len(attempts(sandbox)) == 2, "both workers to start a shard", TIMEOUT)
    poll(lambda: sandbox.json("status")["leases"][0]["held"] == 2, "two leased shards")
    first.signal(signal.SIGKILL)
    first.wait()
    sandbox.assert_no_processes()
    assert sandbox.json("status")["state"] == "interrupted"
    assert "--resume" in sandbox.call("run", "--ring", "--job", "j", "s.py", "other", code=2).shown

    sandbox.open("gate")
    sandbox.open("kill")
    sandbox.call("run", "--ring", "--job", "j", "--nproc-per-node", "3", "s.py")
    assert len(attempts(sandbox)) == 10
    assert not (sandbox.directory / "kill").exists()
    assert attempts(sandbox)["f4"] >= 2
    (lease,) = sandbox.json("shards", "ls")
    assert (lease["lease"], lease["shards"], lease["done"], lease["failed_shards"]) == (
        "files",
        10,
        10,
        0,
    )
    assert [event["workers"] for event in events(sandbox, "j", "job.scaled")] == [3]
    assert cached_data(sandbox.home) == [script.read_bytes()]
    sandbox.assert_no_processes()


def test_next_run_processes_only_the_failed_shard(sandbox: Sandbox) -> None:
    sandbox.open("gate")
    sandbox.open("raise")
    command = ("run", "--ring", "--job", "j", "--nproc-per-node", "2", "s.py")
    run = sandbox.call(*command, code=1)
    assert "ValueError: f4 is damaged" in run.shown
    (row,) = sandbox.json("shards", "show", "files")
    assert (row["shards"], row["reason"]) == ("2", "ValueError: f4 is damaged")

    (sandbox.directory / "raise").unlink()
    before = attempts(sandbox)
    assert len(before) == 10
    sandbox.call(*command)
    assert attempts(sandbox) == before | {"f4": before["f4"] + 1}


def test_run_ends_when_a_lease_holder_stays_suspended(sandbox: Sandbox) -> None:
    sandbox.script("s.py", SCRIPT.replace("SIGKILL", "SIGSTOP"))
    sandbox.open("gate")
    sandbox.open("kill")
    sandbox.call("run", "--ring", "--job", "j", "--nproc-per-node", "2", "s.py")
    assert attempts(sandbox)["f4"] == 2
    sandbox.assert_no_processes()


VERSIONED = """
import os, pathlib, time
import reknit

work = reknit.lease("work", range(6))
for shard in work:
    import scoring  # The edit is visible only inside the loop.

    if shard.number == 3 and not pathlib.Path("gate").exists():
        print("halfway", flush=True)
        while not pathlib.Path("gate").exists():
            time.sleep(0.05)
    shard.result = scoring.VERSION
print(*work.results())
"""


def test_edited_code_continues_a_lease_only_with_resume_latest(sandbox: Sandbox) -> None:
    sandbox.script("s.py", VERSIONED)
    sandbox.script("scoring.py", "VERSION = 'old'")
    command = "run", "--ring", "--job=j"
    first = sandbox.start(*command, "s.py")
    first.until("halfway")
    poll(lambda: sandbox.json("status")["leases"][0]["done"] == 3, "three completed shards")
    first.signal(signal.SIGKILL)
    first.wait()
    sandbox.assert_no_processes()
    sandbox.open("gate")

    sandbox.script("scoring.py", "VERSION = 'edited'")
    refused = sandbox.call(*command, "s.py", code=1).shown
    assert "scoring.py changed after 3 of 6 shards" in refused
    assert "--resume latest" in refused
    resumed = sandbox.call(*command, "--resume=latest", "s.py")
    assert "old old old edited edited edited" in resumed.shown


def test_node_with_other_code_fails_although_the_job_completes(sandbox: Sandbox) -> None:
    (sandbox.directory / "other").mkdir()
    other = sandbox.script("other/s.py", f"{SCRIPT}edited = True")
    command = "run", "--ring", "--job=j", "--nnodes=1:2"
    first = sandbox.start(*command, "--node=a", "s.py")
    until(lambda: attempts(sandbox), "the first shard", TIMEOUT)
    second = sandbox.start(*command, "--node=b", str(other))
    second.until("would mix the results")
    sandbox.open("gate")
    assert (first.wait(), second.wait()) == (0, 1), second.shown
    assert "--resume latest" in second.shown
    assert set(attempts(sandbox).values()) == {1}


# Shard 3 fails until the gate is open. The dataset adds noise to one of its fields.
WITH_INPUTS = """
import os, pathlib, random
import reknit

if os.environ["FIELDS"] == "tensors":
    import torch

class Rows:
    def __len__(self):
        return 6

    def __getitem__(self, index):
        value = float(pathlib.Path("rows.txt").read_text()) + index
        if os.environ["FIELDS"] == "tensors":
            return {"value": torch.tensor(value), "noise": random.SystemRandom().random()}
        return {"value": value}

scale = float(pathlib.Path("model.bin").read_bytes())
work = reknit.lease("work", Rows(), tries=1)
for shard in work:
    if shard.number == 3 and not pathlib.Path("gate").exists():
        shard.fail("closed")
    print("SHARD", shard.number, scale * shard[0]["value"])
"""


@pytest.mark.parametrize("fields", ["plain", "tensors"])
def test_lease_resumes_after_a_comment_but_not_with_other_weights_or_data(
    sandbox: Sandbox, fields: str
) -> None:
    sandbox.env["FIELDS"] = fields
    sandbox.script("s.py", WITH_INPUTS)
    files = {"model.bin": "model.bin changed", "rows.txt": "the dataset"}
    for name in files:
        sandbox.script(name, "1")
    command = "run", "--ring", "--job=j", "s.py"
    sandbox.call(*command, code=1)
    sandbox.open("gate")

    for name, message in files.items():
        sandbox.script(name, "2")
        refused = sandbox.call(*command, code=1).shown
        assert message in refused
        assert "SHARD" not in refused
        sandbox.script(name, "1")
    sandbox.script("s.py", f"# A comment.{WITH_INPUTS}")
    assert sandbox.call(*command).shown.count("SHARD") == 1
