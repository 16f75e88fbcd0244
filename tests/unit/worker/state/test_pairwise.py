"""The selection of generated training scripts, compared with an exhaustive enumeration."""

from __future__ import annotations

import itertools
import random

import pytest

from support.generated_scripts.pairwise import Row, cover, pairs_of

CHOICES = dict.fromkeys("abcde", ("0", "1", "2"))


def is_allowed(row: Row) -> bool:
    """No rule mentions both `a` and `c`, but together the rules exclude a = 0 with c = 0."""
    forbidden = [{"a": "0", "b": "0"}, {"a": "0", "b": "1"}, {"b": "2", "c": "0"}]
    return not any(pair.items() <= row.items() for pair in forbidden)


@pytest.mark.parametrize("seed", range(3))
def test_cover_contains_every_valid_pair_in_few_allowed_rows(seed: int) -> None:
    every_row = [
        dict(zip(CHOICES, values, strict=True)) for values in itertools.product(*CHOICES.values())
    ]
    allowed = list(filter(is_allowed, every_row))
    rows = cover(CHOICES, is_allowed, random.Random(seed))
    assert all(row in allowed for row in rows)
    assert set().union(*map(pairs_of, rows)) == set().union(*map(pairs_of, allowed))
    assert len(rows) < len(allowed) / 5
    assert rows == cover(CHOICES, is_allowed, random.Random(seed))
