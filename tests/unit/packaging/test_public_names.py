"""Tests that no public name of the latest release disappears without an upgrade step."""

import runpy
from types import SimpleNamespace

import pytest

from support.documentation import ROOT

CHANGELOG = """# Changelog

## [Unreleased]

### Migration from 0.6.0

* {step}

### Other changes

* `--keep` is gone.

## [0.6.0] - 2027-01-05

### Migration from 0.5.0

* Replace `--keep`.
"""


@pytest.fixture(scope="module")
def tool():
    return SimpleNamespace(**runpy.run_path(str(ROOT / "tools/public_names.py")))


def test_each_removed_name_has_an_upgrade_step(tool):
    version, released = tool.recorded_names()
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert tool.unannounced(released - tool.current_names(), changelog, version) == []


def test_record_belongs_to_the_latest_release(tool):
    version, _ = tool.recorded_names()
    headings = (ROOT / "CHANGELOG.md").read_text().split("\n## [")[1:]
    latest = next(heading for heading in headings if heading[0].isdigit())
    assert latest.startswith(f"{version}]"), "run `python tools/public_names.py`"


def test_each_kind_of_name_is_found(tool):
    assert tool.current_names() >= {
        ("events", "NodeFault", "signature"),
        ("events", "", "job.finished"),
        ("cli", "", "reknit checkpoints export"),
        ("cli", "reknit alerts", "-f"),
        ("cli", "reknit alerts", "--job"),
        ("settings", "", "--keep"),
        ("settings", "", "REKNIT_LAST_CALL"),
        ("python-api", "", "Ring.is_main_process"),
        ("python-api", "reknit.State", "snapshot_every"),
        ("horovod", "", "allreduce"),
        ("alerts", "", "bad-node"),
        ("metrics", "", "reknit_loss"),
        ("report", "", "goodput"),
    }


@pytest.mark.parametrize(
    ("step", "is_announced"),
    [
        ("Replace `reknit run --keep 3`.", True),
        ("Replace `--keep-every`.", False),
        ("Nothing has changed.", False),
    ],
)
def test_only_the_current_migration_announces_a_removal(tool, step, is_announced):
    removed = {tool.PublicName("settings", "", "--keep")}
    missing = tool.unannounced(removed, CHANGELOG.format(step=step), "0.6.0")
    assert (missing == []) is is_announced


def test_step_for_a_command_covers_its_flags(tool):
    removed = {tool.PublicName("cli", "", "reknit rm"), tool.PublicName("cli", "reknit rm", "-y")}
    assert tool.unannounced(removed, CHANGELOG.format(step="Avoid `reknit rm`."), "0.6.0") == []
