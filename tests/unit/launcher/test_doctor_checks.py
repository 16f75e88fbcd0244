"""Tests how `reknit doctor` reports a check that raises an error."""

from __future__ import annotations

import subprocess

from reknit.launcher.doctor import CheckResult, _run_check


def test_timeout_is_a_failed_check() -> None:
    def check() -> CheckResult:
        raise subprocess.TimeoutExpired("nats-server", 10)

    assert _run_check("nats-server", check).state == "fail"
