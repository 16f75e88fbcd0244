"""Two datasets that differ are told apart by a few numbers, and one or two samples by name."""

from __future__ import annotations

import random

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import Content
from reknit.sampling.dataset_content import combine, differing

# Else its module is compiled in the first test that draws one; Python 3.11 may fail at that while other threads run.
st.randoms(use_true_random=False).validate()


def of(digests: dict[int, int]) -> Content:
    return Content(sums={str(len(digests)): combine(digests.items(), len(digests))})


@given(samples=st.integers(2, 500), rng=st.randoms(use_true_random=False))
def test_one_changed_or_two_swapped_samples_are_named(samples: int, rng: random.Random) -> None:
    digests = {n: rng.getrandbits(32) << 32 | n for n in range(samples)}  # no two equal
    one, two = rng.sample(range(samples), 2)
    assert differing(of(digests), of(digests)) is None
    assert differing(of(digests), of({**digests, one: digests[one] ^ 1 << 40})) == (one,)
    swapped = {**digests, one: digests[two], two: digests[one]}
    assert differing(of(digests), of(swapped)) == tuple(sorted((one, two)))


def test_many_that_differ_are_not_guessed() -> None:
    digests = {n: n * 77 for n in range(100)}
    assert differing(of(digests), of({n: d + 1 for n, d in digests.items()})) == ()


def test_only_what_both_have_seen_is_compared() -> None:
    few = Content(samples={"3": 5, "4": 6})
    assert differing(few, Content()) is None
    assert differing(few, Content(samples={"4": 6, "9": 1})) is None
    assert differing(few, Content(samples={"4": 7, "9": 1})) == (4,)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(few), type=Content) == few
