"""Tests the rolling hashes that `SpanStore` keeps."""

from __future__ import annotations

from reknit.events import StepsCommitted
from reknit.job.ledger.span_store import SpanStore
from reknit.job.sampling.micro_batch_assignment import split


def test_renumber_discards_hashes_of_old_step_boundaries() -> None:
    """With a doubled batch size, the hash after three old steps is not that after one new step."""
    store = SpanStore(unmerged_spans=8, protected_ranges=())
    record = StepsCommitted(
        run="r1",
        first=0,
        last=3,
        generation=1,
        ranges=split(2, ["a"]),
        slots=2,
        chains=(11, 12, 13, 14),
    )
    store.add(record, seq=1, end=4)

    store.renumber(new_end=2)

    assert store.request_hash_before(2) == 14
    assert store.request_hash_before(1) == 0
