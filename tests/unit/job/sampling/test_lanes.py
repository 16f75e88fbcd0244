"""Tests that streaming datasets use each sample once per epoch for stream partitions of any
length.
"""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from reknit.job.sampling.stream_position import (
    LaneNote,
    StreamLayout,
    StreamPosition,
    count_samples,
)


def run(
    lengths: list[int], cut: StreamLayout, epochs: int
) -> tuple[list[list[tuple[int, int]]], list[int]]:
    """Simulate workers that read ahead in the stream partitions.

    Returns:
        The (partition, offset) samples of each step, and the steps that end an epoch.
    """
    position, steps, ends = StreamPosition(), [], []
    while not position.is_finished:
        step = len(steps)
        into, samples, notes = step - position.epoch_start_step, [], []
        for slot in range(cut.slots):
            lane, begin, following = (
                cut.lane(slot),
                cut.start_offset(into, slot),
                cut.start_offset(into + 1, slot),
            )
            read = following + max(2, cut.size if cut.drop_last else 0)
            length = lengths[lane] if lengths[lane] < read else None
            offsets = cut.sample_range(begin, length)
            ended = not cut.sample_range(following, length)
            notes.append((slot, LaneNote(len(offsets), ended, position.epoch + 1 >= epochs)))
            samples += [(lane, place) for place in offsets]
        assert count_samples(notes, cut) == len(samples)
        steps.append(samples)
        before, position = position, position.after(step, notes, cut)
        if position.epoch > before.epoch:
            ends.append(step)
        assert len(steps) < 500
    return steps, ends


@given(
    st.lists(st.integers(0, 30), min_size=1, max_size=5).filter(any),
    st.integers(1, 6),
    st.booleans(),
    st.integers(1, 2),
)
@example([1, 1], 2, False, 1)
@example([5, 0, 9], 4, False, 2)
def test_each_sample_is_used_once_per_epoch(
    lengths: list[int], size: int, drop: bool, epochs: int
) -> None:
    cut = StreamLayout(len(lengths), size, len(lengths), drop_last=drop)
    steps, ends = run(lengths, cut, epochs)
    left = [length - length % size if drop else length for length in lengths]
    everything = [(lane, place) for lane, length in enumerate(left) for place in range(length)]
    begin = 0
    assert len(ends) == epochs
    for end in ends:
        assert sorted(sample for step in steps[begin : end + 1] for sample in step) == everything
        assert all(steps[begin + 1 : end + 1]), (
            "only an epoch without samples may have an empty step"
        )
        begin = end + 1


@given(st.integers(1, 60), st.integers(1, 5), st.integers(1, 6), st.booleans())
def test_single_partition_is_shared_by_all_slots(
    length: int, slots: int, size: int, drop: bool
) -> None:
    steps, ends = run([length], StreamLayout(slots, size, 1, drop_last=drop), 1)
    taken = [place for step in steps for _, place in step]
    assert taken == list(range(length - length % size if drop else length))
    assert ends == [len(steps) - 1]


def test_partition_states_are_saved_in_turn_and_reset_each_epoch() -> None:
    cut = StreamLayout(2, 4, 2)
    assert [place for place in range(4, 200) if cut.should_snapshot(1, place)] == [60, 124, 188]
    position = StreamPosition().after(15, [(1, LaneNote(4, state=b"s"))], cut)
    assert position.states == {1: (15, b"s")}
    assert position.after(
        16, [(0, LaneNote(4, ended=True)), (1, LaneNote(1, ended=True))], cut
    ) == StreamPosition(1, 17)
