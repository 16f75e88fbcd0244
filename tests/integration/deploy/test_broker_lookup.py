"""Tests for finding the event log of a job that uses a rendezvous."""

from __future__ import annotations

from pathlib import Path

import msgspec

from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.deploy.broker_lookup import store_directory
from reknit.deploy.embedded_broker import BrokerStore
from reknit.deploy.rendezvous import derive_credentials


def test_store_with_the_same_password_is_ignored_when_another_node_hosts(tmp_path: Path) -> None:
    home = Home(tmp_path)
    job = home.job("j")
    job.store.mkdir(parents=True)
    local = derive_credentials("secret", "j")
    remote = derive_credentials("secret", "j")
    BrokerStore(job.store).save_credentials(local)
    endpoint = Endpoint(url="nats://127.0.0.1:1", password=local.password)
    for server_name, expected in (("", job), (local.server_name, job), (remote.server_name, None)):
        job.save_endpoint(msgspec.structs.replace(endpoint, store=server_name))
        assert store_directory(home, job) == expected
