"""The records and leases of brokers on storage that fails, hangs or limits writes."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from harness.waiting import until
from reknit._utils import mounts
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.broker_records import BrokerRecords
from reknit.checkpoint.commit import RunRecords
from reknit.deploy.broker_leases import LeaseReader, Renewals
from reknit.events import JobSubmitted
from reknit.job.run.failover import BrokerLease, BrokerRecord, BrokerWatch

RECORD = BrokerRecord(number=1, address="a:1", server_name="s", node="a")


@pytest.fixture
def records(tmp_path: Path) -> BrokerRecords:
    return BrokerRecords(str(tmp_path), "job", "0", has_rivals=True)


@pytest.mark.parametrize(
    ("number", "has_rivals"), [(errno.EIO, False), (errno.EIO, True), (errno.ENOSYS, True)]
)
def test_claim_fails_unless_it_is_exclusive(tmp_path, monkeypatch, number, has_rivals) -> None:
    def fail(*_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(Path, "hardlink_to", fail)
    records = BrokerRecords(str(tmp_path), "job", "0", has_rivals=has_rivals)
    with pytest.raises(CheckpointError):
        records.claim(RECORD)
    assert records.latest() is None


def test_lease_that_hangs_counts_as_unchanged(records: BrokerRecords, tmp_path: Path) -> None:
    records.claim(RECORD)
    lease = next(tmp_path.rglob("*.json")).with_suffix(".lease")
    os.mkfifo(lease)  # Opening it blocks.
    reader = LeaseReader(records, RunRecords.at(str(tmp_path), "job"))
    watch = BrokerWatch("run", JobSubmitted("run", "train.py"))
    try:
        until(lambda: reader.update(watch, "") or watch.verdict("refused") == "claim", "a claim")
    finally:
        lease.write_bytes(b"")


def test_release_is_repeated_when_the_store_limits_writes(records, monkeypatch) -> None:
    renew, refusals = records.renew, [OSError("too many requests")]

    def limit(record: BrokerRecord, lease: BrokerLease) -> None:
        if lease.is_released and refusals:
            raise refusals.pop()
        renew(record, lease)

    monkeypatch.setattr(records, "renew", limit)
    Renewals(records, RECORD).release("run")
    until(lambda: (lease := records.lease(RECORD)) and lease.finished_run == "run", "the release")


def test_census_is_taken_only_while_the_host_renews_its_lease() -> None:
    for is_alive in (True, False):
        watch = BrokerWatch("run", JobSubmitted("run", "train.py"))
        for now in range(5):
            watch.observe(RECORD, BrokerLease(renewals=now * is_alive), now)
        assert watch.is_census_due(5) is is_alive


@pytest.mark.parametrize(("options", "expected"), [("rw,nocto,vers=3", True), ("rw,vers=3", False)])
def test_mount_without_consistent_opens_is_recognized(monkeypatch, options, expected) -> None:
    table = [SimpleNamespace(mountpoint="/nfs", fstype="nfs", opts=options)]
    monkeypatch.setattr(mounts.psutil, "disk_partitions", lambda **_: table)
    assert mounts.caches_files_across_opens(Path("/nfs/runs")) is expected
