"""Scripts with an `Accelerator`, unchanged under `reknit run`: what they train is what Accelerate's processes train."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler

from reknit.worker.frameworks.accelerate.batch_order import BatchOrder, Epochs, slots
from support import steered_jobs
from support.launchers import Place

SCRIPT = Path(steered_jobs.__file__).parent / "frameworks" / "accelerate_script.py"
pytestmark = pytest.mark.timeout(280)


def test_batches_go_to_the_processes_in_turn() -> None:
    batches = [[n] for n in range(11)]
    assert slots(batches, 2, 1, whole=False) == batches
    assert slots(batches, 2, 1, whole=True) == batches[:10]
    # process 0 has 0, 2, 4, then 6, 8, 10; the last step has what is left
    assert slots(batches, 2, 3, whole=False) == [[0, 2, 4], [1, 3, 5], [6, 8, 10], [7, 9]]
    assert slots(batches[:7], 2, 3, whole=False) == [[0, 2, 4], [1, 3, 5], [6]]


@pytest.mark.parametrize("shared", [False, True])
def test_the_order_is_that_of_a_loader_that_is_gone_through_again_and_again(shared: bool) -> None:
    data = list(range(10))
    generator = torch.Generator().manual_seed(3)
    loader: DataLoader[Any] = DataLoader(
        data,  # type: ignore[arg-type]
        batch_size=3,
        sampler=RandomSampler(data, generator=generator),
        generator=generator if shared else None,
    )
    order = BatchOrder(Epochs(loader.batch_sampler, data, generator if shared else None))
    there = [[batch.tolist() for batch in loader] for _ in range(4)]
    for epoch in (2, 0, 1, 3, 3):  # whoever comes later has it too
        order.set_epoch(epoch)
        assert list(order) == there[epoch]


def test_a_sampler_in_order_stays_so() -> None:
    order = BatchOrder(Epochs(BatchSampler(SequentialSampler(range(5)), 2, drop_last=False), None, None))
    assert list(order) == [[0, 1], [2, 3], [4]]
    assert len(order) == 3


def test_a_worker_is_killed_and_the_weights_are_those_of_the_calm_run(place: Place) -> None:
    _calm_and_killed(place, "cv", epochs=5, workers=2, kills=1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cv", "accumulate"])
def test_kills_at_drawn_moments(place: Place, kind: str) -> None:
    _calm_and_killed(place, kind, epochs=12, workers=3, kills=3)


def test_workers_share_an_evaluation_and_one_dies_in_it(place: Place) -> None:
    (place.folder / "shared-2").mkdir()
    (place.folder / "shared-2" / "die").touch()
    runs = [steered_jobs.start(place, "shared", epochs=4, workers=workers, script=SCRIPT) for workers in (1, 2)]
    for run in runs:
        assert run.wait() == 0, run.shown
    assert not (place.folder / "shared-2" / "die").exists()
    steered_jobs.assert_same(steered_jobs.weights(place, "shared", 1), steered_jobs.weights(place, "shared", 2))
    # the one that died came to sample 22 without reading all before it
    read = (place.folder / "shared-2" / "read").read_text().split()
    died = (place.folder / "shared-2" / "died").read_text()
    assert read.count(died) != 23


def _calm_and_killed(place: Place, kind: str, *, epochs: int, workers: int, kills: int) -> None:
    calm = steered_jobs.start(place, kind, epochs=epochs, workers=1, script=SCRIPT)
    assert calm.wait() == 0, calm.shown
    assert "4 processes, as under torchrun" in calm.shown
    run = steered_jobs.start(place, kind, epochs=epochs, workers=workers, pause=2.0, script=SCRIPT)
    killed = steered_jobs.kill_some(
        place, f"{kind}{workers}", run, kills=kills, workers=workers, chance=random.Random(kind)
    )
    assert run.wait() == 0, run.shown
    assert killed == kills
    steered_jobs.assert_same(steered_jobs.weights(place, kind, 1), steered_jobs.weights(place, kind, workers))
    assert place.json("ledger", "verify", "--job", f"{kind}{workers}")["ok"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cv", "accumulate", "leftover", "gathered_before_backward"])
def test_the_weights_are_those_of_accelerates_own_processes(place: Place, kind: str) -> None:
    run = steered_jobs.start(place, kind, epochs=3, workers=1, script=SCRIPT)
    assert run.wait() == 0, run.shown
    there = steered_jobs.under_torchrun(place, kind, epochs=3, processes=4, script=SCRIPT)
    steered_jobs.assert_same(steered_jobs.weights(place, kind, 1), there, within=1e-5)


@pytest.mark.slow
def test_without_a_seed_all_workers_have_one_order(place: Place) -> None:
    run = steered_jobs.start(place, "logged", epochs=2, workers=2, script=SCRIPT)
    assert run.wait() == 0, run.shown
    assert place.json("ledger", "verify", "--job", "logged2")["ok"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "said"),
    [
        ("refused_split", "split_batches=True can't be served"),
        ("refused_plugin", "FSDP can't be served"),
        ("refused_gather", "accelerator.gather or reduce in a training step"),
        ("refused_divided", "accelerator.num_processes after accelerator.gather of a single number"),
        ("refused_behind_the_loop", "call accelerator.gather_for_metrics inside the loop"),
    ],
)
def test_what_cannot_be_served_is_refused_by_name(place: Place, kind: str, said: str) -> None:
    run = steered_jobs.start(place, kind, epochs=1, workers=1, slots=2, script=SCRIPT)
    assert run.wait() != 0
    assert said in run.shown
    assert "hint: " in run.shown


@pytest.mark.slow
def test_an_evaluation_that_is_cut_short_is_said_to_see_fewer_samples(place: Place) -> None:
    run = steered_jobs.start(place, "cut_short", epochs=1, workers=1, script=SCRIPT)
    assert run.wait() == 0, run.shown
    assert "an evaluation was left before its loader's end" in run.shown


@pytest.mark.slow
def test_a_worker_that_has_computed_no_share_of_an_evaluation_gathers_all_the_same(place: Place) -> None:
    run = steered_jobs.start(place, "one_comes_late", epochs=1, workers=2, script=SCRIPT)
    assert run.wait(120) == 0, run.shown
    assert "Good for a log" not in run.shown
