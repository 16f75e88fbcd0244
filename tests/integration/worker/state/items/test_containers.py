"""Scripts with containers and unusual generators resume with the results of plain Python."""

from __future__ import annotations

import collections
import random
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.ring.tracked import Tracked
from reknit.worker.state.items import random_state
from reknit.worker.state.items.capture import capture
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.restore import Restorer
from support.worker.sent_state import send

Script = tuple[dict[str, Any], Callable[[int], str]]


def started(declared: dict[str, Any]) -> Items:
    items = Items(declared)
    items.start_training()
    return items


def restorer(source: Items, target: Items) -> Restorer:
    captured = capture(source, source.values)
    tensors = dict(zip(captured.description.tensors, captured.tensors, strict=True))
    saved: Any = SimpleNamespace(
        description=captured.description,
        resized=False,
        read_into=lambda stored, tensor: tensor.detach().copy_(tensors[stored]),
        read_all=lambda targets: [saved.read_into(*pair) for pair in targets],
    )
    return Restorer(target, saved)


def with_aliases() -> Script:
    losses, seen, counts, recent = [], set(), np.zeros(2), collections.deque(maxlen=3)
    stages = [[1], [2], [3]]
    history = {
        "loss": losses,
        1: ({"seen": seen}, [counts]),
        "stage": stages[0],
        "a": recent,
        "b": [],
    }

    def step(number: int) -> str:
        losses.append(number)
        seen.add(number)
        recent.append(number)
        counts[number % 2] += 1
        history["stage"] = stages[number % 3]  # A restore must not overwrite the first stage.
        history["a"], history["b"] = history["b"], history["a"]
        return repr((history, losses, seen, counts, recent, stages))

    return {"history": history, "same": [losses]}, step


def with_collections() -> Script:
    torch.manual_seed(0)
    models = {"net.first": nn.Linear(2, 2), "second": nn.Linear(2, 1)}
    model = nn.Sequential(*models.values())
    optimizers = {weight: torch.optim.Adam([weight], 0.1) for weight in model.parameters()}
    schedulers = [torch.optim.lr_scheduler.StepLR(one, 2) for one in optimizers.values()]
    mixed: dict[str, Any] = {"steps": 0, "pair": (schedulers, 0.5)}

    def step(_: int) -> str:
        model(torch.ones(2)).square().backward()
        for one in (*optimizers.values(), *schedulers):
            one.step()
        model.zero_grad()
        mixed["steps"] += 1
        mixed["pair"] = schedulers, mixed["pair"][1] * 2
        return repr(
            ([weight.tolist() for weight in model.parameters()], mixed["steps"], mixed["pair"][1])
        )

    return {"models": models, "optimizers": optimizers, "mixed": mixed}, step


def with_generators() -> Script:
    generators = [
        random.Random(0),
        np.random.default_rng(0),
        np.random.RandomState(np.random.PCG64(0)),
    ]
    return {"generators": generators}, lambda _: repr([one.random() for one in generators])


@pytest.mark.parametrize("script", [with_aliases, with_collections, with_generators])
def test_restart_after_each_step_changes_nothing(script: Callable[[], Script]) -> None:
    _, reference = script()
    previous = started(script()[0])
    for number in range(6):
        declared, step = script()
        items = started(declared)
        restorer(previous, items).restore(previous.values, is_true_on_all=bool)
        assert step(number) == reference(number)
        previous = items


@pytest.mark.parametrize("script", [with_aliases, with_collections])
def test_joining_ring_worker_continues_like_a_member(script: Callable[[], Script]) -> None:
    (declared, step), (new_declared, new_step) = script(), script()
    member, joining = Tracked(**declared), Tracked(**new_declared)
    step(1)
    send(member, joining)
    assert new_step(2) == step(2)


def test_alias_from_the_top_of_an_epoch_survives_the_final_restore() -> None:
    source, target = started({"history": {}}), started({"history": {}})
    source.values["history"]["epoch"] = [1]
    resume = restorer(source, target)
    resume.restore(["history"])
    losses = target.values["history"].setdefault("epoch", [])
    resume.restore(["history"], is_true_on_all=bool)
    assert losses is target.values["history"]["epoch"]
    assert losses == [1]


def test_snapshot_frees_a_container_that_the_script_has_dropped() -> None:
    best = {"weights": {"layer": [torch.ones(1)]}}
    items = started({"best": best})
    tensor = weakref.ref(best.pop("weights")["layer"][0])
    capture(items, items.values)
    assert tensor() is None


def test_collection_may_grow_only_outside_the_loop() -> None:
    state = reknit.State(models=[])
    state.models.append(nn.Linear(1, 1))
    loop = iter(state.loop(range(2)))
    next(loop)
    state.models.append(nn.Linear(1, 1))
    with pytest.raises(UsageError, match="models/1 was added or removed"):
        next(loop)


@pytest.mark.parametrize("kind", ["MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"])
def test_any_global_bit_generator_is_restored(kind: str) -> None:
    default = np.random.mtrand.get_bit_generator()
    try:
        np.random.mtrand.set_bit_generator(getattr(np.random, kind)(1))
        np.random.randn()  # This leaves a cached Gaussian.
        saved = random_state.capture(None)
        expected = np.random.randn(3).tolist()
        np.random.mtrand.set_bit_generator(np.random.MT19937())
        random_state.restore(saved, None)
        assert np.random.randn(3).tolist() == expected
    finally:
        np.random.mtrand.set_bit_generator(default)
