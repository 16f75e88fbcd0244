"""A job on two nodes of a secured cluster, set up as described in docs/how-to/secure-cluster.md."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from urllib.parse import urlsplit

import pytest

from harness.state_directory import broker_url
from harness.waiting import TIMEOUT
from support.promises.ring_job import JOB, RingJob, ring_job
from support.promises.workload import STEPS_PER_EPOCH


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RingJob]:
    with ring_job(tmp_path_factory.mktemp("secured")) as job:
        job.sandbox.call("secure", "init")
        job.sandbox.call("up")
        (credentials,) = job.sandbox.call("secure", "node", "lab").out
        shutil.copy(credentials, job.sandbox.directory / "lab.json")
        yield job


def machine(job: RingJob, name: str) -> dict[str, str]:
    """Return the environment of a machine that has its own state directory."""
    return job.sandbox.env | {"REKNIT_HOME": f"{job.sandbox.home}-{name}"}


@pytest.mark.slow
def test_two_nodes_complete_a_job_with_one_credentials_file(job: RingJob) -> None:
    # Without shared memory, the gradients use the TLS connections, as they do between machines.
    flags = (
        "--nats",
        "lab.json",
        "--nnodes",
        "2",
        "--no-shared-memory",
        "--checkpoint-dir",
        "checkpoints",
    )
    nodes = [
        job.start_node(name, "--ring", *flags, epochs=2, env=machine(job, name)) for name in "ab"
    ]
    for node in nodes:
        assert job.wait_for_exit(node) == 0, node.shown
    assert len(job.steps(step=2 * STEPS_PER_EPOCH - 1)) == 2
    assert job.json("status")["state"] == "completed"
    job.assert_bitwise_identical()
    job.assert_ledger_verifies()


def test_broker_requires_tls_and_credentials(job: RingJob) -> None:
    url = broker_url(job.sandbox.home)
    address = urlsplit(url)
    with socket.create_connection((address.hostname, address.port), TIMEOUT) as connection:
        greeting = connection.makefile().readline()
    assert json.loads(greeting.removeprefix("INFO"))["tls_required"]
    job.sandbox.call("status", "--job", JOB, "--nats", url, env=machine(job, "intruder"), code=77)
