"""Tests the text that `reknit ledger verify` prints."""

from __future__ import annotations

from reknit.job.ledger.exactly_once import EpochProof, Proof


def test_counts_of_one_are_singular() -> None:
    epoch = EpochProof(epoch=0, steps=1, total_steps=1, samples=1, is_exactly_once=True)
    text = Proof(run="r", epochs=(epoch,), steps=1, samples=1).text()
    assert text.count("1 step, 1 sample,") == 2
