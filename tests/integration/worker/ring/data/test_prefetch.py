"""Tests that prefetching in loader processes does not affect the batches."""

from __future__ import annotations

import os
from typing import Any

import psutil
import pytest
import torch
from torch.utils.data import DataLoader

from reknit.worker.ring.data.batches import Batches
from reknit.worker.ring.data.inputs import batches_of
from reknit.worker.trainer.data.live_sources import LiveSource, Plan
from support.loader_datasets import START_METHODS, Noisy, raise_level


def make_batches(processes: int, data: Noisy | None = None, **more: Any) -> Batches:
    loader = DataLoader(data or Noisy(), batch_size=3, shuffle=True, num_workers=processes, **more)
    return batches_of(loader, slots=4, epochs=2, seed=5)


def fetched(batches: Batches, step: int, slot: int) -> tuple[Any, set[int]]:
    """Return the micro-batch with the next random number, and the PIDs of the processes that
    fetched it.
    """
    rows, noise, pids = batches.fetch(step, slot).batch
    return [rows.tolist(), noise.tolist(), torch.rand(1).tolist()], set(pids.tolist())


@pytest.mark.parametrize("start_method", START_METHODS)
def test_batches_are_identical_for_any_slot_assignment(start_method: str) -> None:
    alone, ahead = (
        make_batches(0),
        make_batches(2, prefetch_factor=3, multiprocessing_context=start_method),
    )
    try:
        pids: set[int] = set()
        ahead.expected_slots = lambda _step: [0, 1]
        places = [(0, 0), (0, 1), (0, 3), (1, 0), (1, 2), (1, 1), (1, 1), (3, 3), (4, 0), (5, 2)]
        for number, (step, slot) in enumerate(places):
            if number == 4:
                ahead.expected_slots = lambda _step: [1, 2, 3]
            got, by = fetched(ahead, step, slot)
            assert got == fetched(alone, step, slot)[0], (step, slot)
            pids |= by
        assert os.getpid() not in pids
    finally:
        ahead.close()
    assert not [pid for pid in pids if psutil.pid_exists(pid)]


def test_every_epoch_uses_num_workers_processes() -> None:
    alone, ahead = make_batches(0), make_batches(2)
    ahead.expected_slots = lambda _step: [0, 1, 2, 3]
    try:
        for step in (0, 4):
            got = [fetched(ahead, step, slot) for slot in range(4)]
            assert [batch for batch, _ in got] == [
                fetched(alone, step, slot)[0] for slot in range(4)
            ]
            assert len({pid for _, pids in got for pid in pids}) == 2
    finally:
        ahead.close()


def test_dataset_changes_invalidate_prefetched_batches() -> None:
    data = Noisy()
    batches = make_batches(1, data, persistent_workers=True)
    batches.expected_slots = lambda _step: [0, 1, 2, 3]
    try:
        fetched(batches, 0, 0)
        data.level = 2.0
        assert fetched(batches, 0, 1)[0][0][0][1] == 2.0
    finally:
        batches.close()


def test_dataset_error_is_raised_when_its_batch_is_fetched() -> None:
    data = Noisy()
    batches = make_batches(1, data)
    data.bad = batches.samples(0, 2)[0]
    batches.expected_slots = lambda _step: [0, 1, 2, 3]
    try:
        for slot in (0, 1, 3):
            fetched(batches, 0, slot)
        with pytest.raises(OSError, match=f"sample {data.bad} cannot be read"):
            fetched(batches, 0, 2)
    finally:
        batches.close()


@pytest.mark.parametrize("start_method", START_METHODS)
def test_worker_init_fn_runs_in_loader_process(start_method: str) -> None:
    batches = make_batches(1, worker_init_fn=raise_level, multiprocessing_context=start_method)
    try:
        assert fetched(batches, 0, 0)[0][0][0][1] == 10.0
    finally:
        batches.close()


@pytest.mark.parametrize("processes", [0, 1])
def test_drawn_batch_can_be_loaded_again_after_an_error(processes: int) -> None:
    data = Noisy()
    data.bad = 0
    source = LiveSource(DataLoader(data, batch_size=3, num_workers=processes), seed=5, slots=1)
    try:
        items = source.open(0, 0)
        first = next(items)
        for _ in range(2):
            with pytest.raises(OSError, match="sample 0 cannot be read"):
                first.read()
        assert next(items).read()[0].batch[0][:, 0].tolist() == [3, 4, 5]
    finally:
        source.reset(Plan())


def test_slots_keep_their_samples_after_torch_has_lost_a_response() -> None:
    """torch consumes a response when it raises the error of its thread that pins memory."""
    reference, batches = make_batches(0), make_batches(1)
    try:
        fetched(batches, 0, 0)
        next(batches._queue.iterator)
        for step, slot in [(0, 1), (0, 2), (0, 3), (1, 0)]:
            assert fetched(batches, step, slot)[0] == fetched(reference, step, slot)[0]
    finally:
        batches.close()
