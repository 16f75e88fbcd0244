"""Tests how `reknit doctor` reports a check that raises an error."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from reknit.config.resolve import resolve
from reknit.launcher import doctor
from reknit.launcher.doctor import CheckResult, _run_check


def test_timeout_is_a_failed_check() -> None:
    def check() -> str:
        raise subprocess.TimeoutExpired("nats-server", 10)

    assert _run_check("nats-server", check).state == "fail"


def test_torch_probe_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "_TORCH_PROBE_TIMEOUT", 0.0)
    assert _run_check("torch features", doctor._check_torch_features) == (
        CheckResult("torch features", "fail", "the probes timed out after 0 s")
    )


def test_inaccessible_home_is_a_failed_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(_home: object) -> str:
        raise PermissionError("denied")

    monkeypatch.setattr(doctor, "_check_torch_features", str)
    monkeypatch.setattr(doctor, "_check_home", deny)
    monkeypatch.setattr(doctor, "_check_disk", deny)
    results = doctor.check_machine(lambda: resolve({}, {}, tmp_path))
    assert CheckResult("home", "fail", "denied") in results
    assert CheckResult("disk", "fail", "denied") in results
