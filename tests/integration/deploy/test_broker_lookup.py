"""Tests for finding a job's broker."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.deploy.broker_lookup import parse_endpoint, store_directory
from reknit.deploy.rendezvous import derive_credentials


def test_store_with_the_same_password_is_ignored_when_another_node_hosts(tmp_path: Path) -> None:
    home = Home(tmp_path)
    job = home.job("j")
    job.store.mkdir(parents=True)
    local = derive_credentials("secret", "j", "local")
    remote = derive_credentials("secret", "j", "remote")
    (job.store / "credentials.json").write_bytes(msgspec.json.encode(local))
    endpoint = Endpoint(url="nats://127.0.0.1:1", password=local.password)
    for server_name, expected in (("", job), (local.server_name, job), (remote.server_name, None)):
        job.save_endpoint(msgspec.structs.replace(endpoint, store=server_name))
        assert store_directory(home, job) == expected


def test_address_with_unclosed_bracket_is_rejected() -> None:
    with pytest.raises(UsageError, match="invalid broker address"):
        parse_endpoint("[::1:4222")


def test_start_of_a_password_is_not_mistaken_for_a_port() -> None:
    with pytest.raises(UsageError, match="invalid broker address") as raised:
        parse_endpoint("nats://user:123,x@host")
    assert "123" not in str(raised.value)
    assert parse_endpoint("first:123,nats://user:x@second").password == "x"
