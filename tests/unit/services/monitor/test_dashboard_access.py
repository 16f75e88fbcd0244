"""Tests for the requests that the monitor accepts, and for the token in the printed URL."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from reknit.config.home import Home
from reknit.config.settings import MonitorSettings
from reknit.deploy.control_plane import DASHBOARD_PORT_FILE, read_dashboard_message
from reknit.security.dashboard_token import TOKEN_FILE, view_token
from reknit.services.monitor.dashboard.access import AccessPolicy
from reknit.services.monitor.dashboard.server import load_policy

POLICY = AccessPolicy("secret", ("Node7",))


def status(
    path: str, token: str = "", host: str = "localhost", policy: AccessPolicy = POLICY
) -> int:
    rejection = policy.check(path, {"host": host, "authorization": f"Bearer {token}"})
    return 200 if rejection is None else rejection.status


@pytest.mark.parametrize(
    "host", ["localhost:9999", "LOCALHOST.", "127.0.0.1:1", "[::1]:8080", "10.0.0.5", "node7:80"]
)
def test_own_host_is_accepted_on_any_port(host: str) -> None:
    assert status("/report", "secret", host) == 200


@pytest.mark.parametrize(
    "host",
    [
        "",
        "evil.example",
        "localhost.evil.example",
        "127.0.0.1.evil.example",
        "evil@localhost",
        "[::1",
    ],
)
def test_foreign_host_reaches_only_metrics_and_probes(host: str) -> None:
    assert {status(path, "secret", host) for path in ("/", "/page/main.js", "/report", "/ask")} == {
        403
    }
    assert {status(path, host=host) for path in ("/metrics", "/livez", "/readyz")} == {200}


def test_metrics_need_a_token_in_a_secured_cluster() -> None:
    secured = AccessPolicy("secret", secured=True)
    assert status("/metrics", "", "monitor:8080", secured) == 401
    assert status("/metrics", "secret", "monitor:8080", secured) == 200


@pytest.mark.parametrize(("token", "control"), [("secret", 200), (view_token("secret"), 401)])
def test_only_the_access_token_controls_the_job(token: str, control: int) -> None:
    assert status("/stream", token) == 200
    assert status("/ask", token) == status("/output", token) == control


@pytest.mark.parametrize("on_terminal", [True, False])
def test_output_of_a_job_has_a_token_only_on_a_terminal(
    on_terminal: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = Home(tmp_path).job("t")
    directory.path.mkdir(parents=True)
    (directory.path / DASHBOARD_PORT_FILE).write_text("8080")
    (directory.path / TOKEN_FILE).write_text("secret")
    reader, writer = os.openpty() if on_terminal else os.pipe()
    with os.fdopen(reader), os.fdopen(writer, "w") as stderr, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stderr)
        text = read_dashboard_message(directory).text
    assert re.findall(r"#token=(\S+)", text) == (["secret"] if on_terminal else [])
    assert ("`reknit dashboard`" in text) != on_terminal


@pytest.mark.parametrize("name", ["empty", "empty/token"])
def test_dashboard_is_locked_when_the_token_cannot_be_loaded(tmp_path: Path, name: str) -> None:
    (tmp_path / "empty").touch()
    policy, _ = load_policy(MonitorSettings(monitor_token_file=str(tmp_path / name)), secured=False)
    assert status("/report", policy=policy) == 401
    assert status("/readyz", policy=policy) == 200
