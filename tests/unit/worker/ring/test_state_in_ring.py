"""A `State` declares the training state in ring mode."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from torch import nn

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import WORKER, Endpoint, WorkerContext
from reknit.worker.ring.data.loader import DatasetWatcher
from reknit.worker.ring.tracked import Tracked
from support.worker.sent_state import replica_of, send, small

ROWS = list(torch.ones(16, 2))


def test_steps_need_a_state() -> None:
    with reknit.join() as ring, pytest.raises(UsageError, match="was called without it"):
        ring.steps(ROWS, micro_batch=2)
    with pytest.raises(UsageError, match=r"expects a reknit\.State, not a Linear"):
        reknit.join(nn.Linear(2, 1))


@pytest.mark.parametrize(
    "option", [{"snapshot_every": 5}, {"on_resize": print}, {"skip_restore_check": ["best"]}]
)
def test_options_of_restart_mode_are_rejected(option: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match=f"no meaning in ring mode: {next(iter(option))}"):
        reknit.join(reknit.State(best=0.0, **option))


def test_loop_is_rejected_after_joining() -> None:
    state = reknit.State()
    with reknit.join(state), pytest.raises(UsageError, match="not available in ring mode"):
        state.loop(range(3))


def test_ring_worker_gets_no_warning_and_no_loop(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    context = WorkerContext(
        endpoint=Endpoint(url=""), job="j", run="r", node="n", worker="w", incarnation=1
    )
    monkeypatch.setenv(
        WORKER, msgspec.json.encode(msgspec.structs.replace(context, mode="ring")).decode()
    )
    state = reknit.State(model=nn.Linear(2, 1))
    assert not capsys.readouterr().err
    with pytest.raises(UsageError, match="not available in ring mode"):
        state.loop(range(3))


def test_only_plain_values_can_be_assigned_during_training() -> None:
    state = reknit.State(best=0.0)
    with reknit.join(state) as ring:
        state.model = nn.Linear(2, 1)
        ring.steps(ROWS, micro_batch=2)
        state.best, state.losses = 1.0, []
        for name, value in [
            ("model", nn.Linear(2, 1)),
            ("model", None),
            ("rng", torch.Generator()),
        ]:
            with pytest.raises(UsageError, match=rf"state\.{name} cannot be assigned"):
                setattr(state, name, value)


def test_member_of_a_collection_cannot_be_replaced_during_training() -> None:
    model = nn.Linear(2, 1)
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1)]
    with reknit.join(reknit.State(model=model, optimizers=optimizers)) as ring:
        steps = ring.steps(ROWS, micro_batch=2)
        optimizers[0] = torch.optim.SGD(model.parameters(), lr=0.2)
        with pytest.raises(UsageError, match="optimizers/0 was replaced"):
            next(steps)


def test_plain_values_are_transferred_and_generators_are_not() -> None:
    losses: list[float] = []
    generator = torch.Generator().manual_seed(2)
    receiver = Tracked(best=0.0, losses=losses, rng=generator)
    send(
        Tracked(best=0.5, losses=[1.0], late="new", rng=torch.Generator().manual_seed(1)), receiver
    )
    assert receiver.items.plain_values() == {"best": 0.5, "losses": [1.0], "late": "new"}
    assert losses == [1.0]
    assert generator.initial_seed() == 2


def test_gradients_are_not_saved() -> None:
    model = small(0)
    loss = model(torch.randn(4, 3)).sum()
    before = replica_of(Tracked(model=model)).capture().description.tensors
    loss.backward()
    assert replica_of(Tracked(model=model)).capture().description.tensors == before


def test_loader_notices_a_changed_value_of_the_state_that_its_dataset_holds() -> None:
    state = reknit.State(length=8)
    roots = {"dataset": SimpleNamespace(state=state)}
    watcher = DatasetWatcher(roots)
    watcher.poll()
    assert not watcher.poll()
    state.length = 16
    assert watcher.poll()


def test_replaced_parameters_are_freed() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model[0].parameters(), lr=0.1)
    replaced = weakref.ref(model[1].weight)
    with reknit.join(reknit.State(model=model, optimizer=optimizer)) as ring:
        for step in ring.steps(ROWS, micro_batch=2, slots=2):
            for x in step:
                step.backward(model(x).mean())
            optimizer.step()
            if step.index == 0:
                model[1] = nn.Linear(2, 1)
        gc.collect()
        assert replaced() is None
