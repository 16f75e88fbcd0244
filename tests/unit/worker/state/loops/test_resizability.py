"""The rules by which a loop continues at another world size."""

from __future__ import annotations

import dataclasses
import itertools
from typing import Any

import pytest
from tqdm import tqdm

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.state.items import random_state
from reknit.worker.state.loops.frames import Frame
from reknit.worker.state.loops.resizability import TransferMethod, choose_transfer, convert_count
from reknit.worker.state.schedule import Measurements, ResizeWindow


def transfer(iterable: object, resizable: Any = False, **facts: bool) -> TransferMethod:
    defaults = {"is_redistributable": False, "has_dataset": False, "encloses_loops": False}
    return choose_transfer(iterable, resizable, **(defaults | facts))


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
    assert transfer(stream) is TransferMethod.NONE
    assert transfer(itertools.islice(stream, 3)) is TransferMethod.NONE
    assert transfer(stream, resizable=True) is TransferMethod.STATE_DICT
    assert transfer(stream, "approximate") is TransferMethod.ESTIMATE
    assert transfer(stream, "approximate", is_redistributable=True) is TransferMethod.SAMPLES


def test_enclosing_loop_keeps_the_size_only_when_it_reads_data() -> None:
    assert transfer(object(), encloses_loops=True) is TransferMethod.COUNT
    assert (
        transfer(object(), resizable=True, encloses_loops=True, has_dataset=True)
        is TransferMethod.NONE
    )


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


def test_continued_stream_is_still_inside_its_epoch_after_a_resume() -> None:
    fields = {"ordinal": 0, "at_start": random_state.capture(None), "fingerprint": 0}
    frame = Frame(**fields)
    frame.continue_from(Frame(**fields, continues_stream=True), is_innermost=True)
    assert frame.is_inside_epoch
