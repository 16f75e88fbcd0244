"""Tests that weighted losses (tokens, filtered batches, partial micro-batches) match the mean over
the whole step.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import Dataset, default_collate

import reknit
from reknit._utils.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.ring.data.batches import load_samples, size_of
from reknit.worker.ring.script.step import _is_sum_reduction

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(1))
Y = (X.sum(1) > 0).long()


InSlot = Callable[[Any, nn.Module, Any], None]
Whole = Callable[[nn.Module, list[Any]], torch.Tensor]


def compare(dataset: Any, in_slot: InSlot, whole: Whole, **more: Any) -> None:
    """Train, and compare each step's gradient and loss with those computed from the whole step at
    once.
    """
    torch.manual_seed(0)
    model = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = reknit.State(model=model, optimizer=optimizer)
    with reknit.join(state) as ring:
        for step in ring.steps(dataset, micro_batch=6, slots=4, **more):
            seen = []
            for batch in step:
                seen.append(batch)
                in_slot(step, model, batch)
            loss = whole(model, seen)
            wanted = torch.autograd.grad(loss, list(model.parameters()))
            for parameter, gradient in zip(model.parameters(), wanted, strict=True):
                torch.testing.assert_close(parameter.grad, gradient, rtol=1e-5, atol=1e-7)
            assert step.loss == pytest.approx(loss.item(), rel=1e-6)
            optimizer.step()


class Rows(Dataset[Any]):
    def __init__(self, missing: Callable[[int], bool] = lambda _: False) -> None:
        self.missing = missing

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, i: int) -> Any:
        return None if self.missing(i) else (X[i], Y[i])


def keep(many: list[Any]) -> Any:
    return default_collate([one for one in many if one is not None])


def together(model: nn.Module, seen: list[Any]) -> torch.Tensor:
    x, y = (torch.cat(part) for part in zip(*seen, strict=True))
    return F.cross_entropy(model(x), y)


def plain(step: Any, model: nn.Module, batch: Any) -> None:
    step.backward(F.cross_entropy(model(batch[0]), batch[1]))


def counted(step: Any, model: nn.Module, batch: Any) -> None:
    """Mask the labels of rows whose first value is negative, like padding."""
    x, y = batch
    y = y.masked_fill(x[:, 0] < 0, -100)
    step.backward(F.cross_entropy(model(x), y), weight=(y >= 0).sum())
    step.log(
        right=(model(x).argmax(1)[y >= 0] == y[y >= 0]).float().mean(),
        first=(x[:, 0].sum(), len(x)),
    )


def counted_together(model: nn.Module, seen: list[Any]) -> torch.Tensor:
    x, y = (torch.cat(part) for part in zip(*seen, strict=True))
    return F.cross_entropy(model(x), y.masked_fill(x[:, 0] < 0, -100))


def test_weighted_loss_matches_mean_over_tokens() -> None:
    compare(Rows(), counted, counted_together)


def test_metrics_use_loss_weight_or_their_own_count() -> None:
    model = nn.Linear(4, 2)
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        for step in ring.steps(Rows(), micro_batch=6, slots=4):
            seen = []
            for batch in step:
                seen.append(batch)
                counted(step, model, batch)
            x, y = (torch.cat(part) for part in zip(*seen, strict=True))
            there = x[:, 0] >= 0
            right = (model(x).argmax(1) == y)[there].double().mean()
            assert step.metrics["right"] == pytest.approx(float(right), rel=1e-6)
            assert step.metrics["first"] == pytest.approx(float(x[:, 0].mean()), rel=1e-5)


def test_micro_batch_can_be_split_into_weighted_parts() -> None:
    def parts(step: Any, model: nn.Module, batch: Any) -> None:
        x, y = batch
        # The last part can be empty, with a NaN loss.
        for part in (slice(0, 1), slice(1, 5), slice(5, 9)):
            step.backward(F.cross_entropy(model(x[part]), y[part]), weight=len(x[part]))

    compare(Rows(), parts, together)


def test_unweighted_second_term_uses_weight_of_first() -> None:
    def terms(step: Any, model: nn.Module, batch: Any) -> None:
        x, y = batch
        y = y.masked_fill(x[:, 0] < 0, -100)
        if (y >= 0).any():
            step.backward(F.cross_entropy(model(x), y), weight=(y >= 0).sum())
            step.backward(0.1 * model.weight.square().sum())
        else:
            step.skip()

    compare(
        Rows(),
        terms,
        lambda model, seen: counted_together(model, seen) + 0.1 * model.weight.square().sum(),
    )


@pytest.mark.parametrize(
    "missing", [lambda i: i % 5 == 0, lambda i: i % 7 != 0], ids=["a fifth", "most"]
)
def test_batch_shrunk_by_collate_is_weighted_by_actual_size(
    missing: Any, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A batch that ends up empty is not passed to the script."""
    monkeypatch.setattr(script_misuse, "_warned", set())
    compare(Rows(missing), plain, together, collate=keep)
    assert capsys.readouterr().err.count("is weighted by the number it contains") == 1


def test_evaluation_weights_batches_by_actual_size() -> None:
    model = nn.Linear(4, 2)
    state = reknit.State(model=model)
    with reknit.join(state) as ring:
        steps = ring.steps(Rows(), micro_batch=6)
        next(steps)
        found = ring.evaluate(
            Rows(lambda i: i % 7 != 0),
            lambda b: {"first": b[0][:, 0].mean()},
            micro_batch=6,
            collate=keep,
        )
        assert found["first"] == pytest.approx(float(X[::7, 0].mean()), rel=1e-5)


@pytest.mark.parametrize(
    ("call_backward", "why"),
    [
        (lambda step, loss: step.backward(loss(), weight=-1), "invalid loss weight -1"),
        (lambda step, loss: step.backward(loss(), weight=float("nan")), "invalid loss weight nan"),
        (
            lambda step, loss: step.backward(loss(), weight=torch.ones(2)),
            "'weight' is a tensor of shape",
        ),
        (lambda step, loss: step.backward(loss().expand(3), weight=1), "the loss must be a scalar"),
        (
            lambda step, loss: [step.backward(loss(), weight=w) for w in (1, 2, None)],
            "with and without a weight",
        ),
    ],
)
def test_invalid_weight_is_rejected(call_backward: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        compare(
            Rows(), lambda step, model, b: call_backward(step, lambda: model(b[0]).mean()), together
        )


T = torch.zeros


@pytest.mark.parametrize(
    ("batch", "items", "size"),
    [
        ([T(4, 3), T(4)], [(T(3), T(()))] * 4, 4),
        ([T(2, 3), T(2)], [(T(3), T(()))] * 4, 2),
        (T(2, 4), [T(4)] * 4, 2),
        (T(9, 4), [T(5), T(9), T(7), T(2)], 4),  # The time dimension comes first.
        ({"ids": T(3, 9), "names": ["a", "b", "c"]}, [{"ids": T(9), "names": "a"}] * 5, 3),
        (((T(3), T(4)), ({}, {})), [(T(3), {})] * 4, 2),
        (None, [None] * 4, 0),
        ([T(7), T(4)], [T(1)] * 6, None),
        (object(), [None, 1], None),
        (SimpleNamespace(x=T(2, 9), y=T(2), path="a"), [T(9)] * 4, 2),
    ],
)
def test_batch_size_is_inferred(batch: Any, items: list[Any], size: int | None) -> None:
    assert size_of(batch, items) == size


def test_size_of_uncollated_list_is_its_length() -> None:
    items = [(T(3), T(2)) for _ in range(5)]
    assert size_of(items, items) == 5
    assert size_of(items[1:], items) == 4


@pytest.mark.parametrize("size", [1, 2, 5])
def test_tuple_that_the_dataset_has_collated_is_weighted_by_its_samples(size: int) -> None:
    dataset = SimpleNamespace(__getitems__=lambda ids: (X[ids], Y[ids]))
    fetched = load_samples(dataset, range(size), lambda batch: batch)
    assert (fetched.size, fetched.size_warning) == (size, None)


def test_list_that_may_hold_samples_or_fields_causes_a_warning() -> None:
    dataset = SimpleNamespace(__getitems__=lambda ids: [X[ids], Y[ids]])
    assert load_samples(dataset, range(5), lambda batch: batch).size_warning


def test_summed_loss_is_found_next_to_a_constant() -> None:
    loss = torch.nn.MSELoss(reduction="sum")(torch.ones(2, requires_grad=True), torch.zeros(2))
    assert _is_sum_reduction(loss + torch.tensor(1.0))
