"""A resume refuses a hyperparameter that it would ignore, and loses no scheduler."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from msgspec.structs import replace
from torch.optim import lr_scheduler

import reknit
from reknit.errors import StateError, UsageError
from reknit.worker.process import agent_channel
from support.loops import LocalJob

pytestmark = pytest.mark.usefixtures("local_ranks")

SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "none": lambda _: None,
    "decay in the loop": lambda _: None,
    "warmup": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: (step + 1) / 10),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], 20),
}


class Failure(Exception):
    pass


def train(
    job: LocalJob,
    schedule: str = "none",
    *,
    fail_at: int = -1,
    response: str = "stop",
    period: int = 20,
    declares: bool = True,
    **options: Any,
) -> float:
    """Run an attempt, and return its last learning rate."""
    agent_channel.set_agent(job.connect(on_resume_mismatch=response))
    torch.manual_seed(0)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.AdamW(model.parameters(), **{"lr": 0.01} | options)
    scheduler = SCHEDULERS.get(schedule, lambda _: None)(optimizer)
    if schedule == "cosine":
        scheduler = lr_scheduler.CosineAnnealingLR(optimizer, period)
    state = reknit.State(model=model, optimizer=optimizer, snapshot_every=1)
    if declares:
        state.scheduler = scheduler
    for step in state.loop(range(8)):
        if step == fail_at:
            raise Failure
        (group,) = optimizer.param_groups
        if schedule == "function of the step":
            group["lr"] = options["lr"] * 0.9**step
        model(torch.ones(1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        if scheduler:
            scheduler.step()
        elif schedule == "decay in the loop":
            group["lr"] *= 0.9
    return float(group["lr"])


def interrupted(schedule: str = "none", **options: Any) -> LocalJob:
    job = LocalJob()
    with pytest.raises(Failure):
        train(job, schedule, fail_at=3, **options)
    return job


@pytest.mark.parametrize("schedule", SCHEDULERS)
def test_edited_rate_is_refused_until_it_is_reverted(schedule: str) -> None:
    expected = train(LocalJob(), schedule)
    job = interrupted(schedule)
    for _ in range(2):
        with pytest.raises(StateError, match=r"optimizer\.lr = 0\.01, .* with 0\.002") as error:
            train(job, schedule, lr=0.002)
    assert "to keep 0.01, restore it" in error.value.hint
    assert "to use 0.002, add `--resume latest --new-hyperparameters`" in error.value.hint
    assert train(job, schedule) == expected


@pytest.mark.parametrize("edit", [{"betas": (0.9, 0.95)}, {"weight_decay": 0.0}, {"period": 30}])
def test_other_options_are_refused(edit: dict[str, Any]) -> None:
    with pytest.raises(StateError, match="which a resume does not apply"):
        train(interrupted("cosine"), "cosine", **edit)


def test_flag_keeps_the_saved_rate_and_is_needed_only_once() -> None:
    job = interrupted()
    with pytest.raises(Failure):
        train(job, lr=0.002, fail_at=6, response="alert")
    assert train(job, lr=0.002) == 0.01


def test_rate_that_the_loop_computes_is_applied() -> None:
    job = interrupted("function of the step", lr=0.01)
    assert train(job, "function of the step", lr=0.002) == 0.002 * 0.9**7


@pytest.mark.parametrize("schedule", SCHEDULERS)
def test_flag_applies_a_new_rate_once(schedule: str) -> None:
    job = interrupted(schedule)
    job.node.context = replace(job.node.context, new_hyperparameters=True, explicit_run="second")
    for fail_at in 3, 5, 6:  # The first attempt saves nothing.
        with pytest.raises(Failure):
            train(job, schedule, lr=0.002, fail_at=fail_at)
    expected = train(LocalJob(), schedule, lr=0.002)
    assert train(job, schedule, lr=0.002) == pytest.approx(expected)


def test_flag_does_not_cover_a_later_edit_of_a_file() -> None:
    job = LocalJob()
    job.node.context = replace(job.node.context, new_hyperparameters=True, explicit_run="first")
    with pytest.raises(Failure):
        train(job, fail_at=3)
    with pytest.raises(StateError, match="which a resume does not apply"):
        train(job, lr=0.002)


@pytest.mark.parametrize("schedule", ["warmup", "one cycle", "cosine"])
def test_undeclared_scheduler_is_saved(schedule: str) -> None:
    job = interrupted(schedule, declares=False)
    assert train(job, schedule, declares=False) == train(LocalJob(), schedule)


def test_undeclared_scheduler_without_a_saved_state_is_refused() -> None:
    job = interrupted(declares=False)
    with pytest.raises(UsageError, match=r"does not contain optimizer\.LambdaLR"):
        train(job, "warmup", declares=False)


def test_choice_of_kernel_is_no_edit() -> None:
    assert train(interrupted(foreach=False), foreach=True) == 0.01


def start(response: str = "stop", **items: Any) -> list[int]:
    agent_channel.set_agent(LocalJob().connect(on_resume_mismatch=response))
    return list(reknit.State(**items).loop(range(2)))


@pytest.mark.parametrize("kind", [lr_scheduler.LinearLR, lr_scheduler.ReduceLROnPlateau])
def test_undeclared_schedulers_of_one_class_are_refused(kind: type) -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler, _second = kind(optimizer), kind(optimizer)
    with pytest.raises(UsageError, match=f"the {kind.__name__} of optimizer is not declared"):
        start(model=model, optimizer=optimizer)
    assert start("alert", model=model, optimizer=optimizer) == [0, 1]

    holder = SimpleNamespace(
        scheduler=scheduler,
        state_dict=scheduler.state_dict,
        load_state_dict=scheduler.load_state_dict,
    )
    for declared in scheduler, [scheduler], holder:
        assert start(model=model, optimizer=optimizer, schedule=declared) == [0, 1]


@pytest.mark.slow
def test_undeclared_accelerator_is_refused_before_the_first_step() -> None:
    accelerator = pytest.importorskip("accelerate").Accelerator(cpu=True)
    model = torch.nn.Linear(1, 1)
    plain = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = accelerator.prepare(plain)
    try:
        with pytest.raises(UsageError, match="but not the Accelerator"):
            start(model=model, optimizer=optimizer)
        assert start("alert", model=model, optimizer=optimizer) == [0, 1]
        assert start(model=model, optimizer=optimizer, accelerator=accelerator) == [0, 1]
        assert start(model=model, optimizer=plain) == [0, 1]
    finally:
        accelerator.state._reset_state(reset_partial_state=True)


def test_initial_rate_without_a_scheduler_is_accepted() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD([{"params": model.parameters(), "initial_lr": 0.1}], 0.1)
    assert start(model=model, optimizer=optimizer) == [0, 1]
