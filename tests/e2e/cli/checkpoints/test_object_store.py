"""Runs that keep their checkpoints in an object store: a real S3 server on this machine."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator

import pytest

from reknit.checkpoint.manifest import list_manifests
from reknit.checkpoint.object_store import folder_at
from support.agents import until
from support.launchers import Place, kill_control_plane
from support.runs.tiny import TINY

pytest.importorskip("moto", reason="the S3 server of these tests is not installed")
import boto3
import fsspec

from support.servers.object_server import BUCKET, ObjectServer

pytestmark = pytest.mark.timeout(240)
ADDRESS = f"s3://{BUCKET}/runs"
LARGER = TINY.replace(
    "Linear(4, 1)", "Sequential(*(torch.nn.Linear(*size) for size in ((4, 1100), (1100, 4200), (4200, 1))))"
)
"""20 MB: two chunks, one for each of two workers."""


@pytest.fixture
def server(place: Place, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectServer]:
    server = ObjectServer()
    place.env |= server.env
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    boto3.client("s3").create_bucket(Bucket=BUCKET)
    yield server
    client = boto3.client("s3")
    for item in client.list_objects_v2(Bucket=BUCKET).get("Contents", ()):
        client.delete_object(Bucket=BUCKET, Key=item["Key"])
    client.delete_bucket(Bucket=BUCKET)
    server.close()
    fsspec.get_filesystem_class("s3").clear_instance_cache()  # A cached client would keep this server's port.


def checkpoints(place: Place) -> list[tuple[int, str]]:
    return [(row["step"], row["where"]) for row in place.json("checkpoints", "ls", "--job", "t")]


def train(place: Place, epochs: int, *flags: str, job: str = "t", code: int = 0) -> str:
    script = place.script("tiny.py", TINY)
    place.open("gate")
    argv = ("run", "--job", job, "--nproc-per-node", "2", "--checkpoint-dir", ADDRESS, *flags)
    return place.call(*argv, str(script), "gate", str(epochs), code=code, within=120.0).shown


def test_what_would_fail_later_is_said_before_anything_starts(place: Place, server: ObjectServer) -> None:
    server.refused = frozenset({"PUT"})
    said = train(place, 1, code=2)
    assert f"no checkpoint could be written to {ADDRESS}: " in said
    assert "these credentials need to list, read, write and delete there" in said
    place.env = {name: value for name, value in place.env.items() if not name.startswith("AWS_ACCESS_KEY")}
    assert "log in as for the store's own tools" in train(place, 1, code=2)
    place.nothing_left()
    assert not (place.home / "jobs" / "t").exists()


@pytest.mark.slow
def test_another_machine_goes_on_from_the_store(place: Place, server: ObjectServer) -> None:
    server.fail_every = 10
    said = train(place, 4, "--checkpoint-every-steps", "8", "--keep", "2")
    assert f"written: {ADDRESS}/t/step-00000016-" in said
    assert "newest checkpoint at step 16" in said
    assert checkpoints(place)[0] == (16, "uploaded and here")
    shutil.rmtree(place.home)  # another machine, which has nothing
    said = train(place, 8, "--resume", "latest")
    assert "restored from checkpoint" in said
    assert "(step 16" in said
    assert "newest checkpoint at step 32" in said


@pytest.mark.slow
def test_same_command_resumes_from_the_store_when_the_state_directory_is_empty(
    place: Place, server: ObjectServer
) -> None:
    """Each launch stands for a new spot instance that runs the same startup script."""
    flags = ("--checkpoint-every-steps", "20")
    script = str(place.script("tiny.py", TINY))
    first = place.start("run", "--job", "t", "--checkpoint-dir", ADDRESS, *flags, script, "gate", "100")
    first.until(f"written: {ADDRESS}/t/")
    assert "restored from" not in first.shown
    place.clean()
    saved = list_manifests(folder_at(ADDRESS), "t")[0].manifest
    assert saved is not None

    shutil.rmtree(place.home)
    refused = train(place, 101, *flags, code=2)
    assert "different argument 2 of the script: '100' there, '101' here" in refused
    assert "add --resume latest" in refused

    assert f"restored from checkpoint {saved.checkpoint} (step {saved.step}" in train(place, 100, *flags)
    last = list_manifests(folder_at(ADDRESS), "t")[0].manifest
    assert last is not None
    assert (last.step, last.run != saved.run) == (400, True)

    shutil.rmtree(place.home)
    assert "it begins at step 0" in train(place, 100)


@pytest.mark.slow
def test_final_checkpoint_is_uploaded_when_the_broker_is_down(place: Place, server: ObjectServer) -> None:
    place.call("up")
    script = str(place.script("tiny.py", TINY))
    run = place.start("run", "--job", "t", "--checkpoint-dir", ADDRESS, script, "gate", "5000")
    run.until("loss ")
    kill_control_plane(place)
    run.until("no connection to the broker")
    run.signal(signal.SIGINT)
    assert run.wait(120.0) == 130, run.shown
    [saved] = list_manifests(folder_at(ADDRESS), "t")
    assert saved.manifest is not None
    assert f"newest checkpoint at step {saved.manifest.step}:" in run.shown


@pytest.mark.slow
def test_a_store_that_is_away_at_the_end_loses_nothing(place: Place, server: ObjectServer) -> None:
    script = place.script("tiny.py", TINY)
    run = place.start("run", "--job", "t", "--checkpoint-dir", ADDRESS, str(script), "gate", "6")
    run.until("loss ")
    server.away = True
    place.open("gate")
    run.until("step 24/24")
    asked = len(server.seen)
    until(lambda: len(server.seen) > asked + 5, "tries of the upload", 60.0)
    assert run.process.poll() is None
    server.away = False
    assert run.wait(120.0) == 0
    assert checkpoints(place) == [(24, "uploaded and here")]


# https://github.com/intelligent-machine-learning/dlrover/issues/770: each node had a folder of its own
@pytest.mark.slow
def test_nodes_that_share_no_disk_make_one_checkpoint(place: Place, server: ObjectServer) -> None:
    script = str(place.script("larger.py", LARGER))
    common = ("run", "--job", "t", "--nnodes", "2", "--checkpoint-dir", ADDRESS)
    job = place.home / "jobs" / "t"
    first = place.start(*common, "--node", "a", script, "gate", "2")
    first.until("waiting for 1 more node")
    to_first = ("--nats", str(job / "endpoint.json"), "--secret-file", str(job / "secret"))
    elsewhere = place.env | {"REKNIT_HOME": f"{place.home}-b"}
    second = place.start(*common, "--node", "b", *to_first, script, "gate", "2", env=elsewhere)
    place.open("gate")
    assert (first.wait(120.0), second.wait(60.0)) == (0, 0), first.shown + second.shown
    newest = list_manifests(folder_at(ADDRESS), "t")[0].manifest
    assert newest is not None
    assert {chunk.worker for chunk in newest.chunks} == {"a-0", "b-0"}
    on_third = place.env | {"REKNIT_HOME": f"{place.home}-c"}
    argv = ("run", "--job", "t", "--resume", "latest", "--checkpoint-dir", ADDRESS, script, "gate", "3")
    said = place.call(*argv, env=on_third, within=120.0).shown
    assert f"restored from checkpoint {newest.checkpoint} (step {newest.step}" in said
