"""What a command reports if the broker in the checkpoint directory does not reply."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from harness.clusters import free_ports
from reknit._utils.errors import ControlPlaneUnreachable
from reknit.checkpoint.broker_records import DIRECTORY_GROUP, BrokerRecords
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.deploy import broker_finder
from reknit.deploy.broker_finder import BrokerFinder, JobNotRunning
from reknit.job.run.failover import BrokerLease, BrokerRecord


@pytest.fixture
def finder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BrokerFinder:
    monkeypatch.setattr(broker_finder, "CENSUS_SECONDS", 0.0)
    monkeypatch.setattr(broker_finder, "_POLL_INTERVAL", 0.0)
    [port] = free_ports(1)
    records = BrokerRecords(str(tmp_path), "j", DIRECTORY_GROUP)
    record = BrokerRecord(number=1, address=f"127.0.0.1:{port}", server_name="s", node="a")
    records.claim(record)
    records.renew(record, BrokerLease(renewals=0))
    settings = resolve({"checkpoint_dir": str(tmp_path)}, {"REKNIT_SECRET": "s"}, tmp_path)
    return BrokerFinder(settings, Home(tmp_path / "home").job("j"))


async def test_job_without_renewals_was_interrupted(finder: BrokerFinder) -> None:
    with pytest.raises(JobNotRunning, match="none of its nodes is alive"):
        await finder.find()


async def test_broker_with_renewals_is_unreachable(
    finder: BrokerFinder, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewals = itertools.count(step=7)
    monkeypatch.setattr(BrokerRecords, "lease", lambda *_: BrokerLease(renewals=next(renewals)))
    with pytest.raises(ControlPlaneUnreachable, match="runs on node a, but this machine cannot"):
        await finder.find()


async def test_old_records_do_not_hide_a_later_local_run(
    finder: BrokerFinder, tmp_path: Path
) -> None:
    Home(tmp_path / "home").job("j").make()
    assert await finder.find() is None
