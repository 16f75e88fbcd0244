"""A session in the test's process restores loaders and modules, and examines a replay."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader

import reknit
from reknit.events import History, NumericalChecks, NumericalFault, RollbackPoint
from reknit.worker.process import agent_channel
from reknit.worker.restart.session import Session
from support.augmented_data import Augmented
from support.loops import LocalJob

pytestmark = [
    pytest.mark.usefixtures("local_ranks"),
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]


def start_attempt(job: LocalJob, **settings: Any) -> None:
    agent_channel.set_agent(job.connect(**settings))
    torch.manual_seed(0)


@pytest.mark.parametrize("is_persistent", [False, True])
def test_random_numbers_of_loader_workers_continue(is_persistent: bool) -> None:
    def train(loop: Any, stop: int | None = None) -> list[list[float]]:
        loader = DataLoader(Augmented(4), None, num_workers=1, persistent_workers=is_persistent)
        noise = []
        for _ in loop(range(2)):
            for sample in loop(loader):
                noise.append(sample.noise.tolist())
                if len(noise) == stop:
                    return noise
        return noise

    torch.manual_seed(0)
    expected = train(iter)
    job = LocalJob()
    start_attempt(job)
    train(reknit.State(snapshot_every=5).loop, stop=7)

    start_attempt(job)

    assert train(reknit.State(snapshot_every=5).loop) == expected[5:]


@pytest.mark.parametrize(
    ("variant", "stops"),
    [
        ("kept", [5, 4]),
        ("kept", [2]),  # Its workers have not started yet.
        pytest.param("shared generator", [5], marks=pytest.mark.slow),
        pytest.param("new in each epoch", [5], marks=pytest.mark.slow),
    ],
)
def test_persistent_evaluation_workers_do_not_shift_the_random_numbers(
    variant: str, stops: list[int]
) -> None:
    def train(loop: Any, stop: int | None = None) -> list[tuple[int, float]]:
        generator = torch.Generator().manual_seed(0) if variant == "shared generator" else None
        options = {"shuffle": True, "generator": generator}
        loader = DataLoader(range(3), **options)
        validation = DataLoader(range(2), num_workers=1, persistent_workers=True, **options)
        draws = []
        for _ in loop(range(4)):
            for batch in loop(loader):
                draws.append((int(batch), float(torch.rand(()))))
                if len(draws) == stop:
                    return draws
            if variant == "new in each epoch":
                validation = DataLoader(range(2), num_workers=1, persistent_workers=True)
            assert len(list(validation)) == 2
        return draws

    torch.manual_seed(0)
    expected = train(iter)
    job = LocalJob()
    for stop in [*stops, None]:
        start_attempt(job)
        draws = train(reknit.State(snapshot_every=1).loop, stop)

    # Each resume repeats the step that was interrupted.
    assert draws == expected[sum(stops) - len(stops) :]


def test_prepared_loader_continues_its_epoch_when_the_dataset_has_grown() -> None:
    prepared = pytest.importorskip("accelerate.data_loader").DataLoaderShard
    job = LocalJob()
    start_attempt(job)
    for batch in reknit.State(snapshot_every=3).loop(prepared(range(6))):
        if batch == 4:
            break

    start_attempt(job, allow_dataset_change=True)

    assert list(map(int, reknit.State(snapshot_every=3).loop(prepared(range(8))))) == [*range(3, 8)]


def test_module_may_save_keys_that_it_cannot_load() -> None:
    """Quantized layers do that."""

    class Layer(torch.nn.Linear):
        def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
            super()._save_to_state_dict(destination, prefix, keep_vars)
            destination[f"{prefix}scale"] = torch.ones(())

    job = LocalJob()
    start_attempt(job)
    layer = Layer(1, 1)
    for step in reknit.State(layer=layer, snapshot_every=2).loop(range(9)):
        if step == 3:
            break
        layer.weight.data.fill_(step)

    start_attempt(job)
    layer = Layer(1, 1)

    assert next(iter(reknit.State(layer=layer, snapshot_every=2).loop(range(9)))) == 2
    assert layer.weight.item() == 1


def test_replay_names_the_sample_whose_gradients_are_not_finite() -> None:
    """The batch and the loss are finite, and the update follows a step later."""
    job = LocalJob()
    replay = NumericalChecks(replay=NumericalFault("non-finite", 6, 0, "model.weight"))
    start_attempt(job, numerical_checks=replay, on_numerical_fault="alert")
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = DataLoader(torch.tensor([[1.0], [1.0], [0.0], [1.0], [1.0], [1.0]]))

    for index, batch in enumerate(reknit.State(model=model, optimizer=optimizer).loop(loader)):
        model(batch).abs().sqrt().sum().backward()
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()

    assert math.isnan(model.weight.item())
    fault = job.sent(agent_channel.FaultFound)[0].fault
    assert (fault.step, fault.rank, fault.samples) == (3, 0, (2,))


@pytest.mark.parametrize(("generation", "follows"), [(1000, True), (1001, False)])
def test_only_the_first_attempt_follows_a_rollback(generation: int, follows: bool) -> None:
    history = History(rollback=RollbackPoint(generation=1000, step=0))
    agent = LocalJob().connect(generation=generation, history=history)

    assert Session(agent).follows_rollback == follows
