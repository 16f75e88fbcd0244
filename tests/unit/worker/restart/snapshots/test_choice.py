"""Tests which snapshot a restart prefers."""

import pytest

from reknit.worker.restart.snapshots.choice import choose
from reknit.worker.state.snapshots.parts import Part, PartCopy, complete_snapshots, is_reshardable


def copies(number: int, step: int, *, ranks=(0, 1), digests=None, **fields) -> list[PartCopy]:
    parts = [
        Part(
            step=step,
            rank=rank,
            world_size=2,
            snapshot=(1, number),
            previous=(1, number - 1),
            **fields,
        )
        for rank in ranks
    ]
    return [
        PartCopy(part=part, name="", node="", address="", last_step=step, has_digests=bool(digests))
        for part in parts
    ]


@pytest.mark.parametrize(
    ("latest", "fixed_interval", "world_size", "expected"),
    [
        (copies(2, 20, digests={21: 0}), False, 2, 2),
        # Rank 0 died while writing the snapshot.
        (copies(2, 20, ranks=[1], digests={21: 0}), False, 2, 1),
        # Resuming from the latest snapshot would leave no repeated step to verify.
        (copies(2, 20, seconds_since_previous=1.0), False, 2, 1),
        (copies(2, 20, seconds_since_previous=60.0), False, 2, 2),
        (copies(2, 20), True, 2, 2),
        (copies(2, 11), True, 2, 1),
        (copies(2, 11, planned=True), True, 2, 2),
        (copies(2, 11), True, 3, 2),
        (copies(2, 20, loop_ended=True), True, 2, 1),
    ],
)
def test_choice_of_snapshot(
    latest: list[PartCopy], fixed_interval: bool, world_size: int, expected: int
) -> None:
    complete = complete_snapshots([*copies(1, 10), *latest])
    assert choose(complete, world_size, fixed_interval=fixed_interval) == (1, expected)


@pytest.mark.parametrize(
    ("first_shards", "expected"),
    [((None, None), True), ((1, None), True), ((1, 1), True), ((1, 2), False)],
)
def test_shards_can_be_resharded_unless_they_belong_to_different_models(
    first_shards: tuple[int | None, ...], expected: bool
) -> None:
    parts = [
        Part(step=1, rank=rank, world_size=2, first_shard_digest=digest)
        for rank, digest in enumerate(first_shards)
    ]
    assert is_reshardable(parts) == expected
