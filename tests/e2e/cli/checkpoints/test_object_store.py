"""Jobs that keep their checkpoints in an object store, which is a local S3 server here."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from harness.sandbox import Sandbox, kill_control_plane
from harness.waiting import TIMEOUT
from reknit.checkpoint.listing import list_manifests
from reknit.checkpoint.manifest import Manifest
from reknit.checkpoint.object_store import storage_path
from support.runs.probes import SLOW_TRAINING, TRAINING, events, poll, steps_done, wait_for_steps

pytest.importorskip("moto", reason="the S3 server of these tests is not installed")
import boto3
import fsspec

from support.servers.object_server import BUCKET, ObjectServer

ADDRESS = f"s3://{BUCKET}/runs"
RUN = ("run", "--ring", "--job", "t", "--checkpoint-dir", ADDRESS)
TWO_CHUNKS = TRAINING.replace(
    "Linear(4, 1)",
    "Sequential(*(torch.nn.Linear(*size) for size in ((4, 1100), (1100, 4200), (4200, 1))))",
).replace("model.weight", "model[0].bias[:1]")
"""A model of 20 MB, so that each of two workers writes one chunk."""


@pytest.fixture(autouse=True)
def server(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectServer]:
    server = ObjectServer()
    sandbox.env |= server.env
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    client = boto3.client("s3")
    client.create_bucket(Bucket=BUCKET)
    yield server
    server.unavailable, server.refused = False, frozenset()
    for item in client.list_objects_v2(Bucket=BUCKET).get("Contents", ()):
        client.delete_object(Bucket=BUCKET, Key=item["Key"])
    client.delete_bucket(Bucket=BUCKET)
    server.close()
    # A cached client would keep this server's port.
    fsspec.get_filesystem_class("s3").clear_instance_cache()


def uploaded() -> list[Manifest]:
    """Return the checkpoints in the store, the latest first."""
    return [
        item.manifest
        for item in list_manifests(storage_path(ADDRESS), "t")
        if item.manifest is not None
    ]


def test_run_is_rejected_when_the_store_denies_writes(
    sandbox: Sandbox, server: ObjectServer
) -> None:
    server.refused = frozenset({"PUT"})
    assert ADDRESS in sandbox.call(*RUN, str(sandbox.script("train.py", TRAINING)), code=2).shown
    assert not (sandbox.home / "jobs" / "t").exists()


def test_new_machine_resumes_exactly_after_outages_of_broker_and_store(
    sandbox: Sandbox, server: ObjectServer
) -> None:
    """Each launch stands for a new spot instance that runs the same startup script."""
    sandbox.script("train.py", SLOW_TRAINING)
    sandbox.call("up")
    first = sandbox.start(*RUN, "--checkpoint-every-steps", "8", "train.py", "50")
    wait_for_steps(first)
    poll(uploaded, "the first checkpoint")
    kill_control_plane(sandbox)
    first.until("written without the broker")
    first.signal(signal.SIGINT)
    assert first.wait(TIMEOUT) == 130, first.shown
    saved = uploaded()[0]
    assert saved.step == steps_done(first)
    sandbox.clean()
    shutil.rmtree(sandbox.home)

    assert "--resume latest" in sandbox.call(*RUN, "train.py", "51", code=2).shown
    second = sandbox.start(*RUN, "train.py", "50")
    wait_for_steps(second)
    assert [event["checkpoint"] for event in events(sandbox, "t", "checkpoint.restored")] == [
        saved.checkpoint
    ]

    # The launcher must not exit before the final checkpoint is uploaded.
    server.unavailable = True
    sandbox.open("gate")
    second.until("steps-done=200", TIMEOUT)
    requests = len(server.seen)
    poll(lambda: len(server.seen) > requests + 3, "retries of the upload")
    assert second.process.poll() is None
    server.unavailable = False
    assert second.wait(TIMEOUT) == 0, second.shown
    assert uploaded()[0].step == uploaded()[0].verified_steps == 200
    assert "was used in exactly one committed step per epoch" in second.shown

    env = sandbox.env | {"OMP_NUM_THREADS": "1"}
    baseline = subprocess.check_output(
        [sys.executable, "train.py", "50"], cwd=sandbox.directory, env=env, text=True
    )
    assert baseline.splitlines()[-1] in second.shown


def test_nodes_without_a_shared_disk_write_one_checkpoint(sandbox: Sandbox) -> None:
    """See https://github.com/intelligent-machine-learning/dlrover/issues/770."""
    sandbox.script("train.py", TWO_CHUNKS)
    job = sandbox.home / "jobs" / "t"
    first = sandbox.start(*RUN, "--nnodes", "2", "--node", "a", "train.py", "1")
    poll((job / "run.json").exists, "the first node to submit the job")
    join = ("--nats", str(job / "endpoint.json"), "--secret-file", str(job / "secret"))
    elsewhere = sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-b"}
    second = sandbox.start(
        *RUN, "--nnodes", "2", "--node", "b", *join, "train.py", "1", env=elsewhere
    )
    assert (first.wait(TIMEOUT), second.wait(TIMEOUT)) == (0, 0), first.shown + second.shown
    assert {chunk.worker for chunk in uploaded()[0].chunks} == {"a-0", "b-0"}
