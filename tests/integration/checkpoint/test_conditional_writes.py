"""Exactly one of several nodes wins a claim, also on MinIO, whose errors differ from Amazon's."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from harness.clusters import free_ports
from harness.waiting import until
from reknit._utils.errors import StoreUnreachable, UsageError
from reknit.checkpoint.broker_records import BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.storage import ObjectPath, creates_exclusively
from reknit.config.resolve import resolve
from reknit.events import JobSubmitted
from reknit.job.run.failover import BrokerRecord
from reknit.launcher.run_spec import checked_failover_directory

s3fs = pytest.importorskip("s3fs")
from botocore.exceptions import ClientError  # noqa: E402

NODES = 8


def store_that_fails(code: str, status: int, message: str) -> ObjectPath:
    """Return an object that another node creates between this node's check and its write."""
    response = {
        "Error": {"Code": code, "Message": message},
        "ResponseMetadata": {"HTTPStatusCode": status},
    }
    files = Mock(
        info=Mock(side_effect=FileNotFoundError),
        pipe_file=Mock(side_effect=s3fs.errors.translate_boto_error(ClientError(response, "Put"))),
        cat_file=Mock(return_value=b"theirs"),
    )
    return ObjectPath("s3://b/o", lambda: files, "b/o", timeout=0.0)


def test_lost_race_is_recognized_by_its_status() -> None:
    message = "At least one of the pre-conditions you specified did not hold"
    assert not store_that_fails("PreconditionFailed", 412, message).create(b"ours")
    with pytest.raises(StoreUnreachable):
        store_that_fails("InternalError", 500, "failed to check a precondition").create(b"ours")


@pytest.mark.parametrize("outcome", [None, [None, NotImplementedError]])
def test_store_without_conditional_writes_is_detected(outcome: object) -> None:
    files = Mock(pipe_file=Mock(side_effect=outcome))
    assert not creates_exclusively(ObjectPath("s3://b/o", lambda: files, "b/o", timeout=0.0))


def test_control_plane_moves_only_through_a_directory_with_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = resolve({"job": "j", "nnodes": "1:2", "checkpoint_dir": str(tmp_path)}, {}, tmp_path)
    assert checked_failover_directory(settings, "j", has_endpoint=False) == str(tmp_path)

    monkeypatch.setattr(Path, "hardlink_to", Mock(side_effect=OSError(errno.ENOSYS, "no links")))
    with pytest.raises(UsageError, match="neither hard links nor conditional writes"):
        checked_failover_directory(settings, "j", has_endpoint=False)
    assert checked_failover_directory(settings, "j", has_endpoint=True) == ""
    assert "no other node can take over" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.fixture
def minio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    if not shutil.which("minio"):
        pytest.skip("minio is not on the PATH")
    [port] = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    client = {
        "AWS_ACCESS_KEY_ID": "minioadmin",
        "AWS_SECRET_ACCESS_KEY": "minioadmin",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": url,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    for name, value in client.items():
        monkeypatch.setenv(name, value)

    def is_ready() -> bool:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with suppress(OSError), opener.open(f"{url}/minio/health/cluster", timeout=5):
            return True
        return False

    command = ["minio", "server", "--quiet", f"--address=127.0.0.1:{port}", str(tmp_path / "data")]
    env = os.environ | {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "HOME": str(tmp_path)}
    s3fs.S3FileSystem.clear_instance_cache()  # An instance keeps the address of its server.
    with subprocess.Popen(command, env=env) as server:
        try:
            until(is_ready, "MinIO")
            ObjectPath.at("s3://bucket").filesystem.mkdir("bucket")
            yield "s3://bucket/runs"
        finally:
            server.kill()
            s3fs.S3FileSystem.clear_instance_cache()


def count_winners(claim: Callable[[str], bool]) -> int:
    barrier = threading.Barrier(NODES)

    def race(number: int) -> bool:
        barrier.wait()
        return claim(f"n{number}")

    with ThreadPoolExecutor(NODES) as pool:
        return sum(pool.map(race, range(NODES)))


@pytest.mark.slow
def test_one_of_many_claims_wins_on_minio(minio: str) -> None:
    assert creates_exclusively(ObjectPath.at(minio, timeout=5.0) / "probe")
    brokers, terms = BrokerRecords(minio, "j", "0"), RunRecords.at(minio, "j")
    for number in range(1, 6):

        def claim_broker(node: str, number: int = number) -> bool:
            return brokers.claim(
                BrokerRecord(number=number, address="", server_name=node, node=node)
            )

        def claim_term(node: str, term: int = number) -> bool:
            return terms.claim(JobSubmitted(run=f"{node}t{term}", script="t.py", term=term), node)

        assert count_winners(claim_broker) == 1
        assert count_winners(claim_term) == 1


@pytest.mark.slow
def test_errors_of_minio_are_recognized(minio: str, monkeypatch: pytest.MonkeyPatch) -> None:
    missing = ObjectPath.at("s3://nowhere/a", timeout=5.0)
    for call in missing.exists, missing.read_bytes, lambda: list(missing.iterdir()):
        with pytest.raises(StoreUnreachable, match="the bucket does not exist"):
            call()

    path = ObjectPath.at(minio, timeout=0.0) / "a"
    assert not path.exists()
    for call in lambda: path.write_bytes(b"x"), path.stat:
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "revoked")
        s3fs.S3FileSystem.clear_instance_cache()
        with pytest.raises(StoreUnreachable):
            call()
        path.filesystem.connect()  # This client keeps the revoked key.
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "minioadmin")
        call()
    assert path.read_bytes() == b"x"
