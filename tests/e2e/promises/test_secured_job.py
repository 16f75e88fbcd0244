"""A job on two nodes of a secured cluster, set up with the commands in the README."""

from __future__ import annotations

import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from support.promises.ring_job import JOB, TIMEOUT, RingJob, ring_job
from support.promises.workload import STEPS_PER_EPOCH

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RingJob]:
    with ring_job(tmp_path_factory.mktemp("secured")) as job:
        job.place.call("secure", "init")
        job.place.call("up")
        (credentials,) = job.place.call("secure", "node", "lab").out
        shutil.copy(credentials, job.place.folder / "lab.json")
        yield job


def machine(job: RingJob, name: str) -> dict[str, str]:
    """Return the environment of a machine that has a state directory of its own."""
    return job.place.env | {"REKNIT_HOME": f"{job.place.home}-{name}"}


def test_two_nodes_complete_a_job_with_one_credentials_file(job: RingJob) -> None:
    # Without shared memory, the gradients use the TLS connections, as they do between machines.
    flags = ("--nats", "lab.json", "--nnodes", "2", "--no-lanes", "--checkpoint-dir", "checkpoints")
    nodes = [job.start_node(name, *flags, epochs=2, env=machine(job, name)) for name in "ab"]
    for node in nodes:
        assert job.wait_for_exit(node) == 0, node.shown
    assert len(job.steps(step=2 * STEPS_PER_EPOCH - 1)) == 2
    assert job.json("status")["state"] == "completed"
    job.assert_bitwise_identical()
    job.assert_ledger_verifies()


def test_broker_requires_tls_and_credentials(job: RingJob) -> None:
    url = json.loads(Path(job.place.home, "up", "endpoint.json").read_text())["url"]
    address = urlsplit(url)
    with socket.create_connection((address.hostname, address.port), TIMEOUT) as connection:
        greeting = connection.makefile().readline()
    assert json.loads(greeting.removeprefix("INFO"))["tls_required"]
    job.place.call("status", "--job", JOB, "--nats", url, env=machine(job, "intruder"), code=77)
