from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from reknit.job.sampling.step_time_histogram import LAST_BUCKET, bound, bucket_index, count


@given(st.floats(min_value=0, max_value=bound(LAST_BUCKET)))
def test_time_falls_in_smallest_matching_bucket(seconds: float) -> None:
    number = bucket_index(seconds)
    assert seconds <= bound(number) * (1 + 1e-12)
    assert number == 0 or seconds > bound(number - 1) * (1 - 1e-12)


def test_times_are_counted_per_bucket_with_overflow_in_last() -> None:
    assert count([0.0005, 0.001, 0.0011, 0.1, 0.12, 1e9]) == {0: 2, 1: 1, 7: 2, LAST_BUCKET: 1}
