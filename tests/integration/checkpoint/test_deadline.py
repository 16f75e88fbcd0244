"""Tests for access to a checkpoint directory that hangs or fails."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import CheckpointError, StoreUnreachable
from reknit.checkpoint.chunks import verify
from reknit.checkpoint.directory import list_manifests, read_manifest
from reknit.checkpoint.lineage import RunSelection
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.lookup import read_latest
from reknit.checkpoint.manifest import MANIFEST
from reknit.checkpoint.storage import call_with_retries
from support.checkpoints import JOB, RUN, save


def make_unreadable(file: Path) -> None:
    file.unlink()
    file.symlink_to("/proc/self/mem")  # Reading its first page fails with EIO.


def test_listing_that_hangs_does_not_keep_the_process_from_exiting(tmp_path: Path) -> None:
    manifest = save(tmp_path, 10) / MANIFEST
    manifest.unlink()
    os.mkfifo(manifest)
    code = (
        f"from reknit.checkpoint.local_cache import list_within; list_within({str(tmp_path)!r}, "
        f"{JOB!r}, 0.01)"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    assert "StoreUnreachable" in done.stderr


def test_io_error_does_not_make_a_manifest_appear_damaged(tmp_path: Path) -> None:
    make_unreadable(save(tmp_path, 10) / MANIFEST)
    with pytest.raises(StoreUnreachable):
        list_within(tmp_path, JOB)
    with pytest.raises(StoreUnreachable):
        call_with_retries(lambda: list_manifests(tmp_path, JOB), tmp_path, timeout=0.05)


def test_io_error_does_not_cause_a_fallback_to_an_older_checkpoint(tmp_path: Path) -> None:
    save(tmp_path, 10)
    latest = save(tmp_path, 20)
    make_unreadable(latest / read_manifest(latest).chunks[0].file)
    with pytest.raises(StoreUnreachable):
        read_latest(tmp_path, JOB, verify, RunSelection(RUN))


def test_only_the_errors_of_an_outage_are_retried(tmp_path: Path) -> None:
    broken = save(tmp_path, 10)
    paths = iter([broken, save(tmp_path, 20)])
    make_unreadable(broken / MANIFEST)
    assert call_with_retries(lambda: read_manifest(next(paths)), tmp_path).step == 20
    with pytest.raises(CheckpointError):
        call_with_retries(lambda: read_manifest(tmp_path), tmp_path)
