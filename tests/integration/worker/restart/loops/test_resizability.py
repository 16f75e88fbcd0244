"""The rules by which a loop continues at another world size."""

from __future__ import annotations

import dataclasses
import itertools
from typing import Any

import pytest
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.restart.loops.open_loop import TransferMethod
from reknit.worker.restart.loops.resume import convert_count
from reknit.worker.restart.schedule import Measurements, ResizeWindow
from support.loops import LocalJob, snapshot, start_training

pytestmark = pytest.mark.usefixtures("local_ranks")


def transfer(
    iterable: Any, resizable: Any = False, *, encloses_loops: bool = False
) -> TransferMethod | None:
    loops = start_training()
    loop = loops.enter(iterable, resizable=resizable)
    if encloses_loops:
        loops.enter(range(1))
    return loop.transfer_method(loop.frame)


def test_loops_over_steps_keep_their_count() -> None:
    for steps in (
        range(9),
        [1],
        itertools.count(),
        tqdm(range(9), disable=True),
        itertools.takewhile(bool, range(9)),
    ):
        assert transfer(steps) is TransferMethod.COUNT


def test_stream_keeps_the_size_unless_it_is_declared() -> None:
    stream = (index for index in range(9))
    assert transfer(stream) is None
    assert transfer(itertools.islice(stream, 3)) is None
    assert transfer(stream, resizable=True) is TransferMethod.STATE_DICT
    assert transfer(stream, "approximate") is TransferMethod.ESTIMATE
    samples: Any = range(9)
    loader = DataLoader(samples, sampler=DistributedSampler(samples, 1, 0))
    assert transfer(loader, "approximate") is TransferMethod.SAMPLES


def test_enclosing_loop_keeps_the_size_only_when_it_reads_data() -> None:
    assert transfer(iter([1]), encloses_loops=True) is TransferMethod.COUNT
    assert transfer(DataLoader([1]), resizable=True, encloses_loops=True) is None


def test_count_covers_the_same_fraction_of_the_epoch() -> None:
    assert convert_count(30, lengths=(None, None), world_sizes=(2, 3)) == 20
    assert convert_count(30, lengths=(50, 50), world_sizes=(2, 3)) == 30
    assert convert_count(1, lengths=(None, None), world_sizes=(1, 4)) == 1


@pytest.mark.parametrize("resizable", [True, "yes", 1])
def test_invalid_declaration_is_rejected_without_the_launcher(resizable: Any) -> None:
    with pytest.raises(UsageError, match="resizable"):
        reknit.State().loop(iter([1]), resizable=resizable)


@pytest.mark.parametrize(
    "obstacle",
    [
        {"resize_window": ResizeWindow.LATER},
        {"accumulating": 1},
        {"must_postpone_save": 1},
        {"resize_deferred": 0},
    ],
)
def test_deferred_resize_waits_for_a_transferable_state(obstacle: dict[str, float]) -> None:
    boundary = dataclasses.replace(
        Measurements(), resize_window=ResizeWindow.NOW, resize_deferred=1
    )
    assert boundary.allows_deferred_resize
    assert not dataclasses.replace(boundary, **obstacle).allows_deferred_resize


def test_continued_stream_is_still_inside_its_epoch_even_after_a_resume() -> None:
    class Stream(itertools.count):
        state_dict = load_state_dict = dict

    job = LocalJob()
    loops = job.start_training()
    stream = Stream()
    for window in ResizeWindow.NOW, ResizeWindow.LATER:
        loop = loops.enter(stream)
        assert loops.session.resize_window() == window
        snapshot(loops)
        resumed = job.start_training()
        resumed.enter(Stream())
        assert resumed.session.resize_window() == window
        loops.advance(loop)
        loops.leave(loop)
