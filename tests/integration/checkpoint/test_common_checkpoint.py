"""Tests that all ranks resume from the same checkpoint."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.chunks import verify
from reknit.checkpoint.lineage import RunSelection
from reknit.checkpoint.lookup import read_latest_on_all_ranks
from support.checkpoints import JOB, RUN, save


def test_rank_skips_an_intact_checkpoint_when_another_rank_cannot_read_it(tmp_path: Path) -> None:
    older, latest = save(tmp_path, 10), save(tmp_path, 20)
    found, skipped = read_latest_on_all_ranks(
        tmp_path, JOB, verify, lambda name: [name, older.name], RunSelection(RUN)
    )
    assert found is not None
    assert (found.step, skipped) == (10, (f"{latest.name}: some ranks cannot read it",))


def test_resume_fails_when_only_some_ranks_find_a_checkpoint(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match="different checkpoints"):
        read_latest_on_all_ranks(
            tmp_path, JOB, verify, lambda name: [name, "step-00000010-a"], RunSelection(RUN)
        )
