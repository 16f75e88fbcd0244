"""Tests that dataset checksums detect differences and identify up to two differing samples."""

from __future__ import annotations

import random

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import DatasetFingerprint
from reknit.job.sampling.dataset_content import combine, find_differences

# Import the strategy's module now. On Python 3.11, compiling it later can fail while other threads
# are running.
st.randoms(use_true_random=False).validate()


def content_of(digests: dict[int, int]) -> DatasetFingerprint:
    return DatasetFingerprint(sums={str(len(digests)): combine(digests.items(), len(digests))})


@given(samples=st.integers(2, 500), rng=st.randoms(use_true_random=False))
def test_one_changed_or_two_swapped_samples_are_named(samples: int, rng: random.Random) -> None:
    # The low bits make all digests distinct.
    digests = {n: rng.getrandbits(32) << 32 | n for n in range(samples)}
    one, two = rng.sample(range(samples), 2)
    assert find_differences(content_of(digests), content_of(digests)) is None
    assert find_differences(
        content_of(digests), content_of({**digests, one: digests[one] ^ 1 << 40})
    ) == (one,)
    swapped = {**digests, one: digests[two], two: digests[one]}
    assert find_differences(content_of(digests), content_of(swapped)) == tuple(sorted((one, two)))


def test_no_samples_are_named_when_many_differ() -> None:
    digests = {n: n * 77 for n in range(100)}
    assert (
        find_differences(content_of(digests), content_of({n: d + 1 for n, d in digests.items()}))
        == ()
    )


def test_only_common_samples_are_compared() -> None:
    few = DatasetFingerprint(samples={"3": 5, "4": 6})
    assert find_differences(few, DatasetFingerprint()) is None
    assert find_differences(few, DatasetFingerprint(samples={"4": 6, "9": 1})) is None
    assert find_differences(few, DatasetFingerprint(samples={"4": 7, "9": 1})) == (4,)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(few), type=DatasetFingerprint) == few
