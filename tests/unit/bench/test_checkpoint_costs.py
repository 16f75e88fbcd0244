"""Checks the counts and bytes of `bench/scale.py --only checkpoints` at a small size."""

from __future__ import annotations

from benchlib.scale.checkpoints import save

RANKS = 32


def test_checkpoint_has_few_files_and_little_metadata() -> None:
    costs = save(RANKS, rounds=1)
    assert costs.files <= 4 * RANKS
    assert costs.manifest_bytes <= 200 * RANKS
    # The loss history and the manifests add a constant.
    assert costs.metadata_bytes <= 2000 * RANKS + 16_000
