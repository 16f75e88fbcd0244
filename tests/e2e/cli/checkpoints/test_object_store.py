"""Jobs that keep their checkpoints in an object store, which is a local S3 server here."""

from __future__ import annotations

import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from harness.checkpoints import Checkpoint, readable_checkpoints
from harness.sandbox import Sandbox, kill_control_plane
from harness.state_directory import endpoint_file, has_recorded_launcher, job_directory, secret_file
from harness.waiting import TIMEOUT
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


def uploaded() -> list[Checkpoint]:
    """Return the checkpoints in the store, the latest first."""
    return readable_checkpoints(ADDRESS, "t")


def test_run_is_rejected_when_the_store_denies_writes(
    sandbox: Sandbox, server: ObjectServer
) -> None:
    server.refused = frozenset({"PUT"})
    assert ADDRESS in sandbox.call(*RUN, str(sandbox.script("train.py", TRAINING)), code=2).shown
    assert not job_directory(sandbox.home, "t").exists()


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
        saved.id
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
    first = sandbox.start(*RUN, "--nnodes", "2", "--node", "a", "train.py", "1")
    poll(lambda: has_recorded_launcher(sandbox.home, "t"), "the first node to submit the job")
    join = (
        "--nats",
        str(endpoint_file(sandbox.home, "t")),
        "--secret-file",
        str(secret_file(sandbox.home, "t")),
    )
    elsewhere = sandbox.env | {"REKNIT_HOME": f"{sandbox.home}-b"}
    second = sandbox.start(
        *RUN, "--nnodes", "2", "--node", "b", *join, "train.py", "1", env=elsewhere
    )
    assert (first.wait(TIMEOUT), second.wait(TIMEOUT)) == (0, 0), first.shown + second.shown
    assert uploaded()[0].writers == {"a-0", "b-0"}
