"""Tests that a checkpoint with NaN or Inf weights never replaces a valid checkpoint."""

from __future__ import annotations

from pathlib import Path

import msgspec

from reknit.checkpoint.directory import read_manifest, write_manifest
from support.checkpoints import JOB, latest_verified, save


def test_resume_skips_non_finite_checkpoint(tmp_path: Path) -> None:
    save(tmp_path, 10)
    save(tmp_path, 20)
    non_finite = save(tmp_path, 30)
    write_manifest(non_finite, msgspec.structs.replace(read_manifest(non_finite), finite=False))
    found, skipped = latest_verified(tmp_path, JOB)
    assert found is not None
    assert found.step == 20
    assert skipped == (f"{non_finite.name}: the weights contain NaN or Inf",)
