"""Tests that step metrics and reports of NaN and Inf are identical on every worker."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import reknit
from reknit._utils.errors import UsageError
from reknit.config.child_process_env import Endpoint
from reknit.events import StepNotFinite
from reknit.job.sampling.sample_order import IndexedSchedule
from support.cases import SEED
from support.worker.declaration import declare
from support.worker_group import WorkerGroup, alone

DATA = TensorDataset(torch.arange(12.0).unsqueeze(1))


def steps(ring: reknit.Ring, micro_batch: int = 2, slots: int = 3, **more: Any) -> Any:
    declare(ring, model=nn.Linear(1, 1))
    return ring.steps(DATA, micro_batch=micro_batch, slots=slots, **more)


def test_metrics_are_sample_weighted_means_over_global_batch() -> None:
    """Each of the 11 samples counts once, although the last step is smaller."""
    data = TensorDataset(torch.arange(11.0).unsqueeze(1) ** 2)
    seen: list[float] = []
    state = reknit.State(model=nn.Linear(1, 1))
    with reknit.join(state) as ring:
        for step in ring.steps(data, micro_batch=2, slots=4):
            for (x,) in step:
                step.skip()
                step.log(
                    mean=x.mean(),
                    count=len(x),
                    single=np.float32(0.1),
                    flag=True,
                    one=torch.ones(1),
                )
            assert step.metrics["single"] == pytest.approx(np.float64(np.float32(0.1)), rel=1e-15)
            assert step.metrics["flag"] == step.metrics["one"] == 1.0
            seen.append(step.metrics["mean"])
    assert seen[0] * 8 + seen[1] * 3 == pytest.approx(float(sum(x for (x,) in data)))


def test_partial_metric_is_averaged_over_micro_batches_that_report_it() -> None:
    with reknit.join(reknit.State()) as ring:
        for step in steps(ring, micro_batch=4):
            for number, (x,) in enumerate(step):
                step.skip()
                step.log(always=float(x.sum()))
                if number == 1:
                    step.log(once=7.0)
            assert step.metrics["once"] == 7.0
            assert step.metrics["always"] == pytest.approx(66.0 / 3)


def test_metrics_are_kept_in_fp64_and_may_be_nan() -> None:
    with reknit.join(reknit.State()) as ring:
        for step in steps(ring, micro_batch=4):
            for number, _ in enumerate(step):
                step.skip()
                step.log(tiny=1.0 + 2.0**-50, nan=math.nan if number == 0 else 1.0, inf=math.inf)
            assert step.metrics["tiny"] == 1.0 + 2.0**-50
            assert math.isnan(step.metrics["nan"])
            assert step.metrics["inf"] == math.inf
            assert step.nonfinite == (), (
                "nonfinite metrics must not be reported as nonfinite gradients"
            )


@pytest.mark.parametrize(
    ("value", "why"),
    [
        (torch.ones(2), r"'acc' is a tensor of shape \(2,\)"),
        (torch.ones((), dtype=torch.complex64), "'acc' is a complex tensor"),
        ("0.5", "'acc' is a str"),
        (None, "'acc' is a NoneType"),
        ([0.5], "'acc' is a list"),
        (1j, "'acc' is a complex"),
    ],
)
def test_non_scalar_metric_is_rejected_with_its_name(value: Any, why: str) -> None:
    with reknit.join(reknit.State()) as ring:
        step = next(steps(ring))
        next(iter(step))
        with pytest.raises(UsageError, match=why):
            step.log(acc=value)


def test_log_and_backward_are_rejected_outside_micro_batch_loop() -> None:
    with reknit.join(reknit.State()) as ring:
        run = steps(ring)
        step = next(run)
        for call in (
            lambda: step.log(a=1.0),
            lambda: step.backward(torch.ones((), requires_grad=True)),
        ):
            with pytest.raises(
                UsageError, match="outside the loop over the micro-batches of step 0"
            ):
                call()
        for _ in step:
            step.skip()
            step.log(a=1.0)
            with pytest.raises(UsageError, match="'a' was logged twice"):
                step.log(a=1.0)
        assert step.metrics == {"a": 1.0}
        with pytest.raises(UsageError, match=r"step\.metrics after the loop"):
            step.log(a=1.0)


def test_parameter_update_inside_micro_batch_loop_is_rejected() -> None:
    """optimizer.step() in the inner loop would train each worker on its own micro-batches."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def train() -> None:
        state = reknit.State(model=model, optimizer=optimizer)
        with reknit.join(state) as ring:
            for step in ring.steps(DATA, micro_batch=2, slots=3):
                for (x,) in step:
                    step.backward(model(x).mean())
                    optimizer.step()

    with pytest.raises(UsageError, match=r"inside the loop over the micro-batches: model\.weight"):
        train()


# Nonfinite values


def expected_bad() -> dict[str, list[list[Any]]]:
    schedule = IndexedSchedule(60, 4, 6, 2, SEED)
    bad = set(schedule.slot_samples(1, 2)[:2].tolist()) | {
        int(schedule.slot_samples(4, s)[0]) for s in range(6)
    }
    found: dict[str, list[list[Any]]] = {}
    for step in range(schedule.steps):
        for slot in range(6):
            ids = schedule.slot_samples(step, slot).tolist()
            if bad & set(ids):
                found.setdefault(str(step), []).append([slot, ids])
    return found


def test_nonfinite_samples_are_reported_for_single_worker(tmp_path: Path) -> None:
    assert alone("support.cases:train", tmp_path, case="bad")["nonfinite"] == expected_bad()


@pytest.mark.slow
def test_nonfinite_samples_are_reported_on_all_workers_and_in_event_log(
    endpoint: Endpoint, tmp_path: Path
) -> None:
    with WorkerGroup(endpoint, tmp_path, "support.cases:train", case="bad") as group:
        group.start("w0", "w1", "w2")
        group.world("w0", "w1", "w2", w2="spare")
        results = group.finish("w0", "w1", "w2")
        group.until(lambda: group.of(StepNotFinite))
        events = group.of(StepNotFinite)
    assert [r["nonfinite"] for r in results.values()] == [expected_bad()] * 3
    first = events[0]
    assert [[s.slot, list(s.samples)] for s in first.slots] == expected_bad()[str(first.step)]
    assert {s.worker for s in first.slots} <= {"w0", "w1"}
    assert first.step == min(map(int, expected_bad()))


@pytest.mark.parametrize(
    ("where", "value"), [("grad", math.inf), ("grad", math.nan), ("loss", math.nan), ("sum", 3e38)]
)
def test_nonfinite_gradient_or_loss_is_attributed_to_its_slot(where: str, value: float) -> None:
    """A nonfinite gradient or loss is attributed to a slot, but an overflowing sum of finite slots
    is not.
    """
    model = nn.Linear(1, 1)
    named = {}
    ids = {
        step: tuple(IndexedSchedule(12, 2, 3, 1, 0).slot_samples(step, 1).tolist())
        for step in (0, 1)
    }
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(DATA, micro_batch=2, slots=3):
            for (x,) in step:
                second = tuple(x.flatten().tolist()) == ids[step.index]
                loss = model(x).mean()
                if where == "loss" and second:
                    step.backward(loss * 0 + value)
                    continue
                fill = value if step.index == 1 and (where == "sum" or second) else 1.0
                with model.weight.register_hook(partial(torch.full_like, fill_value=fill)):
                    step.backward(loss)
            named[step.index] = step.nonfinite
            if where == "sum" and step.index == 1:
                assert not torch.isfinite(model.weight.grad).all()
    if where == "sum":
        assert named == {0: (), 1: ()}
    else:
        assert named[1] == ((1, ids[1]),)
        assert named[0] == (((1, ids[0]),) if where == "loss" else ())


def test_infinite_mask_buffer_is_not_reported() -> None:
    model = nn.Linear(1, 1)
    model.register_buffer("mask", torch.full((4, 4), -math.inf).triu(1))
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(DATA, micro_batch=2, slots=3):
            for (x,) in step:
                step.backward(model(x).mean())
            assert step.nonfinite == ()
            assert bool(torch.isinf(model.mask).any())
