"""Tests for small CLI helpers: endpoints, addresses, script lookup and trace files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.deploy import local_addresses
from reknit.deploy.broker_lookup import parse_endpoint
from reknit.events import JobSubmitted
from reknit.launcher.job_name import random_name
from reknit.launcher.preflight import find
from reknit.launcher.run_spec import count_node_workers
from reknit.launcher.starting_point import describe_size


@pytest.mark.parametrize(
    ("text", "url", "user", "password"),
    [
        ("host", "nats://host:4222", "", ""),
        ("host:1", "nats://host:1", "", ""),
        ("nats://u:p%40ss@10.0.0.1:5", "nats://10.0.0.1:5", "u", "p@ss"),
        ("tls://host", "tls://host:4222", "", ""),
        ("u:p@host:7", "nats://host:7", "u", "p"),
        ("[::1]:7", "nats://[::1]:7", "", ""),
        ("nats://u:p@a:1, b:2,[::1]", "nats://a:1,nats://b:2,nats://[::1]:4222", "u", "p"),
        ("u:p@a,u:p@b", "nats://a:4222,nats://b:4222", "u", "p"),
    ],
)
def test_broker_address_is_parsed(text: str, url: str, user: str, password: str) -> None:
    assert parse_endpoint(text) == Endpoint(url=url, user=user, password=password)


@pytest.mark.parametrize(
    "text",
    ["", "http://x", "nats://", "host:port", "nats://h/path", "a b", "a,", ",a", "a,http://x"],
)
def test_invalid_broker_address_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        parse_endpoint(text)


def test_cluster_addresses_must_have_same_credentials() -> None:
    with pytest.raises(UsageError, match="different credentials") as refused:
        parse_endpoint("u:secret1@a,u:secret2@b")
    assert "secret" not in str(refused.value)
    assert parse_endpoint("a,b", 5).replicas == 5


def test_endpoint_is_read_from_file(tmp_path: Path) -> None:
    file = tmp_path / "endpoint.json"
    file.write_text(json.dumps({"url": "nats://h:1", "user": "u", "system_user": "s"}))
    assert (
        parse_endpoint(str(file))
        == parse_endpoint(f"@{file}")
        == Endpoint(url="nats://h:1", user="u", system_user="s")
    )


def test_route_falls_back_to_loopback_for_local_or_unknown_broker() -> None:
    assert local_addresses.route_to("nats://127.0.0.1:4222") == "127.0.0.1"
    assert local_addresses.route_to("nats://no.such.host.invalid:1") == "127.0.0.1"
    assert (
        local_addresses.route_to("nats://no.such.host.invalid:1,nats://127.0.0.1:2") == "127.0.0.1"
    )
    assert local_addresses.is_loopback("127.0.1.1")
    assert not local_addresses.is_loopback("10.0.0.1")


@pytest.mark.parametrize(
    ("host", "name"),
    [
        ("node7.cluster.local", "node7"),
        ("a_b", "a_b"),
        ("--", "node"),
        ("x" * 100, "x" * 52),
        ("ä.b", "node"),
        ("", "node"),
    ],
)
def test_node_name_is_derived_from_hostname(
    monkeypatch: pytest.MonkeyPatch, host: str, name: str
) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: host)
    assert local_addresses.node_name() == name


def test_job_name_is_script_name_with_random_suffix(tmp_path: Path) -> None:
    file = tmp_path / "my train (2).py"
    file.write_text("")
    names = {random_name(find(str(file), (), module=False).stem) for _ in range(20)}
    assert len(names) > 15
    assert all(name.startswith("my-train--2-") for name in names)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, "1 worker"),
        ({"min_nodes": 1, "max_nodes": 4, "nproc_per_node": 2}, "2 to 8 workers"),
        ({"nproc_per_node": 5, "slots": 2}, "2 workers and 3 spares (limited by 2 slots per step)"),
        (
            {"nproc_per_node": 3, "spares": 1, "slots": 1},
            "1 worker and 3 spares (limited by 1 slot per step)",
        ),
        (
            {"nproc_per_node": 2, "max_nodes": 4, "slots": 4},
            "2 to 4 workers and 4 spares (limited by 4 slots per step)",
        ),
        ({"nproc_per_node": 2, "spares": 1}, "2 workers and 1 spare"),
        ({"nproc_per_node": 2, "slots": 8, "spares": 1}, "2 workers and 1 spare"),
    ],
)
def test_job_size_description(spec: dict[str, int], expected: str) -> None:
    assert describe_size(JobSubmitted(run="r", script="s", **spec)) == expected  # type: ignore[arg-type]


def test_module_is_found_in_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack/__init__.py").write_text("raise SystemExit('it ran')")
    (tmp_path / "pack/train.py").write_text("")
    monkeypatch.chdir(tmp_path)
    found = find("pack.train", ("-x",), module=True)
    assert (found.path, found.module, found.stem, found.target) == (
        tmp_path / "pack/train.py",
        "pack.train",
        "train",
        "pack.train",
    )


@pytest.mark.parametrize(("nodes", "spares", "starts"), [(1, 0, 2), (1, 1, 3), (3, 1, 2)])
def test_single_node_job_starts_spares_locally(nodes: int, spares: int, starts: int) -> None:
    assert (
        count_node_workers(
            JobSubmitted(run="r", script="t.py", max_nodes=nodes, spares=spares, nproc_per_node=2),
            2,
        )
        == starts
    )


@pytest.mark.parametrize("scheme", ["", "nats://"])
def test_address_error_masks_password_with_comma(scheme: str) -> None:
    with pytest.raises(UsageError, match="@host") as caught:
        parse_endpoint(f"{scheme}user:secret1,secret2@host")
    assert "secret" not in str(caught.value)
