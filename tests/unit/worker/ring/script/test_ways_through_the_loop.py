"""Tests that unusual training loops either match plain PyTorch or are rejected early with the
actual cause.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.process import script_misuse
from support.scripts.passes import ROWS, backward, net
from support.worker.loop_bodies import equal, plain, train


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script_misuse, "_warned", set())


def updates_teacher(
    step: Any, model: nn.Module, optimizer: torch.optim.Optimizer, in_place: bool = False
) -> None:
    """Update a moving average for each micro-batch, as momentum encoders do in forward."""
    for batch in step:
        backward(step, model, batch)
        for slow, fast in zip(step.teacher.parameters(), model.parameters(), strict=True):
            if in_place:
                slow.data.mul_(0.9).add_(fast.data, alpha=0.2)
            else:
                slow.data = slow.data * 0.9 + fast.data * 0.2
    optimizer.step()


# Supported loops


def wrapped(
    wrap: Callable[[Any], Iterator[Any]],
) -> Callable[[Any, nn.Module, torch.optim.Optimizer], None]:
    def in_step(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for batch in wrap(step):
            backward(step, model, batch)
        optimizer.step()

    return in_step


def peeks(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    assert next(iter(step))[0].shape == (8, 8)
    plain(step, model, optimizer)


def breaks_and_restarts(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for number, batch in enumerate(step):
        backward(step, model, batch)
        if number == 1:
            break
    plain(step, model, optimizer)


def by_autograd(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for x, y in step:
        parameters = list(model.parameters())
        for p, g in zip(
            parameters, torch.autograd.grad(F.cross_entropy(model(x), y), parameters), strict=True
        ):
            p.grad = g
    optimizer.step()


def calls_loss_backward(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for x, y in step:
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
    optimizer.step()


def in_a_closure(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    def closure() -> float:
        for batch in step:
            backward(step, model, batch)
        return float(step.loss)

    optimizer.step(closure)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "loop_body",
    [
        wrapped(lambda step: (batch for _, batch in enumerate(step))),
        wrapped(lambda step: (batch for batch, _ in zip(step, itertools.count(), strict=False))),
        peeks,
        breaks_and_restarts,
        by_autograd,
        calls_loss_backward,
        in_a_closure,
    ],
    ids=["enumerate", "zip", "peek", "break and back", "autograd.grad", "loss.backward", "closure"],
)
def test_supported_loop_gives_same_weights(
    loop_body: Callable[[Any, nn.Module, torch.optim.Optimizer], None],
) -> None:
    assert equal(train(loop_body), train(plain))


# Rejected loops


def accumulates_over_steps(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for batch in step:
        backward(step, model, batch)
    if step.index % 2 == 1:
        optimizer.step()
        optimizer.zero_grad()


def accumulates_from_second_step(
    step: Any, model: nn.Module, optimizer: torch.optim.Optimizer
) -> None:
    for batch in step:
        backward(step, model, batch)
    if step.index % 2 == 0:
        optimizer.step()


def backward_after_the_loop(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    total = sum(F.cross_entropy(model(x), y) for x, y in step)
    total.backward()  # type: ignore[union-attr]
    optimizer.step()
    optimizer.zero_grad()


def manual_update_after_loop(step: Any, model: nn.Module, _: torch.optim.Optimizer) -> None:
    parameters = list(model.parameters())
    for x, y in step:
        gradients = torch.autograd.grad(F.cross_entropy(model(x), y), parameters)
        step.skip()
    with torch.no_grad():
        for p, g in zip(parameters, gradients, strict=True):
            p.sub_(0.1 * g)


def zeroes_too_early(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for batch in step:
        backward(step, model, batch)
        optimizer.zero_grad()
    optimizer.step()


def steps_in_the_loop(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for batch in step:
        backward(step, model, batch)
        optimizer.step()
        optimizer.zero_grad()


def another_model(step: Any, _: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    other = net()
    for batch in step:
        backward(step, other, batch)
    optimizer.step()


def leaves_early(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for batch in step:
        backward(step, model, batch)
        break
    optimizer.step()


def suppresses_usage_error(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    with contextlib.suppress(Exception):  # Some scripts catch all errors to skip bad batches.
        steps_in_the_loop(step, model, optimizer)


def reads_loss_without_step_backward(
    step: Any, model: nn.Module, optimizer: torch.optim.Optimizer
) -> None:
    calls_loss_backward(step, model, optimizer)
    float(step.loss)


@pytest.mark.parametrize(
    ("loop_body", "why"),
    [
        (accumulates_over_steps, "no optimizer used the gradient of step 0.*does not accumulate"),
        (
            accumulates_from_second_step,
            "no optimizer used the gradient of step 1.*does not accumulate",
        ),
        (backward_after_the_loop, "requested the next micro-batch of step 0"),
        (manual_update_after_loop, "weights changed after step 0"),
        (zeroes_too_early, "no tracked parameter received a gradient in step 0"),
        (another_model, "no tracked parameter received a gradient in step 0"),
        (steps_in_the_loop, "parameters were changed inside the loop"),
        (leaves_early, "left early"),
        (updates_teacher, r"changed inside the loop over the micro-batches: teacher\.0\.weight"),
        (
            functools.partial(updates_teacher, in_place=True),
            r"changed inside the loop.*: teacher\.0\.weight",
        ),
        (reads_loss_without_step_backward, "did not call step.backward"),
    ],
)
def test_unsupported_loop_is_rejected_with_hint(
    loop_body: Callable[[Any, nn.Module, torch.optim.Optimizer], None], why: str
) -> None:
    with pytest.raises(UsageError, match=why) as error:
        train(loop_body, epochs=1)
    assert error.value.hint


def test_exception_caught_around_loop_is_named_as_cause() -> None:
    """Otherwise the resulting error about an incomplete step would hide the cause."""

    def unreadable(many: list[Any]) -> Any:
        raise OSError("broken image")

    def swallows(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        with contextlib.suppress(OSError):
            plain(step, model, optimizer)

    with pytest.raises(UsageError, match="caught an exception: OSError: broken image") as error:
        train(swallows, collate=unreadable)
    assert isinstance(error.value.__cause__, OSError)
    with pytest.raises(UsageError, match="parameters were changed inside the loop"):
        train(suppresses_usage_error)


def test_late_misuse_warns_once_instead_of_raising(capsys: pytest.CaptureFixture[str]) -> None:
    def skips(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for batch in step:
            backward(step, model, batch)
        if step.index < script_misuse.EARLY:
            optimizer.step()

    train(skips, epochs=5)
    assert capsys.readouterr().err.count("no optimizer used the gradient of step 10") == 1


def test_deliberately_dropped_gradient_is_allowed(capsys: pytest.CaptureFixture[str]) -> None:
    def drops(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        for batch in step:
            backward(step, model, batch)
        if step.index % 2:
            optimizer.step()
        optimizer.zero_grad(set_to_none=step.index % 4 == 0)

    train(drops)
    assert capsys.readouterr().err == ""


def two_optimizers(
    after: Callable[[Any, Any, Any], None], optimizer: Any = torch.optim.SGD, **more: Any
) -> None:
    """Train with a separate optimizer for the last layer, calling `after` at the end of each
    step.
    """
    model = net()
    first, second = (optimizer(model[n].parameters(), lr=0.1) for n in (0, 2))  # type: ignore[index]
    state = reknit.State(model=model, first=first, second=second)
    with reknit.join(state) as ring:
        for step in ring.steps(ROWS, micro_batch=8, slots=4, **more):
            for batch in step:
                backward(step, model, batch)
            after(step, first, second)


def zeroes_after_its_step(step: Any, first: Any, second: Any) -> None:
    first.step()
    if step.index % 2:
        second.step()
        second.zero_grad()


def zeroes_by_hand(step: Any, first: Any, second: Any) -> None:
    first.step()
    if step.index % 2:
        second.step()
        for p in second.param_groups[0]["params"]:
            p.grad = None


def zeroes_before_its_turn(step: Any, first: Any, second: Any) -> None:
    if step.index % 2 == 0:
        first.step()
    else:
        second.step()
    (second, first)[step.index % 2].zero_grad()


def never_zeroes(step: Any, first: Any, second: Any) -> None:
    first.step()
    if step.index % 2:
        second.step()


@pytest.mark.parametrize("after", [zeroes_after_its_step, zeroes_by_hand])
def test_accumulating_gradients_across_steps_is_rejected(after: Any) -> None:
    with pytest.raises(
        UsageError, match=r"second did not step in step 0, .* not included in step 1"
    ):
        two_optimizers(after)


class WrappedSGD(torch.optim.Optimizer):
    """A wrapper whose step hooks receive the inner optimizer."""

    def __init__(self, parameters: Any, lr: float) -> None:
        self.inner = torch.optim.SGD(parameters, lr=lr)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def step(self, closure: Any = None) -> Any:
        return self.inner.step(closure)


def test_lost_gradient_of_a_wrapped_optimizer_is_rejected() -> None:
    with pytest.raises(UsageError, match="second did not step in step 0"):
        two_optimizers(zeroes_after_its_step, WrappedSGD)


@pytest.mark.parametrize("after", [zeroes_before_its_turn, never_zeroes])
def test_alternating_optimizers_are_allowed(after: Any, capsys: pytest.CaptureFixture[str]) -> None:
    two_optimizers(after, epochs=4)
    assert capsys.readouterr().err == ""


def clips(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for batch in step:
        backward(step, model, batch)
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()


def test_clipping_of_each_micro_batch_is_refused() -> None:
    with pytest.raises(UsageError, match="modifies the gradients of a micro-batch"):
        train(clips)


def sums(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for x, y in step:
        penalty = 0.01 * model[0].weight.square().sum()  # type: ignore[index, union-attr]
        step.backward(F.cross_entropy(model(x), y, reduction="sum") + penalty)
    optimizer.step()


def twice(step: Any, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for x, y in step:
        step.backward(F.cross_entropy(model(x), y))
        step.backward(F.cross_entropy(model(x), y, reduction="sum") / len(x))
    optimizer.step()


@pytest.mark.parametrize(("loop_body", "words"), [(sums, "is a sum"), (twice, "")])
def test_suspicious_loop_warns_once(
    loop_body: Any, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    train(loop_body)
    stderr = capsys.readouterr().err
    assert stderr.count("reknit:") == bool(words)
    assert words in stderr
