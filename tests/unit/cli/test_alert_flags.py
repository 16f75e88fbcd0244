"""Tests for the flags that `reknit alerts silence` inherits from `reknit alerts`."""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

from reknit.cli.app import application
from reknit.cli.commands import alerts
from reknit.job.status.status import Status


def test_json_flag_can_precede_subcommand(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(alerts, "read_job", lambda *_: (Status("job"), [], 0.0))
    result = CliRunner().invoke(application("alerts"), ["alerts", "--json", "silence"])
    assert json.loads(result.stdout) == []
