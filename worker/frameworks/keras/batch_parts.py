"""Loss and metrics of a part of a batch, and whether the parts add up to what Keras makes of the whole.

Most losses are means over samples. Keras's own say when they are means over something else (what a mask leaves, the
weights); of all others only a trial tells: the first batch is computed whole and in parts, before the first step.
"""

# ruff: noqa: SLF001 - as in `fit`

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections.abc import Iterator
from typing import Any

import keras
import torch
from keras.src import backend
from keras.src.losses import loss as losses

from reknit.core.errors import UsageError
from reknit.worker.data.batches import seed_all
from reknit.worker.process import script_misuse

from . import seed_generators
from .replaced import replaced

_ONE_SLOT = "with reknit run --slots 1 one worker computes the whole batch, and the others stand by"


def cut(samples: int, parts: int) -> list[slice]:
    """Parts whose sizes differ by one at most."""
    return list(itertools.starmap(slice, itertools.pairwise(samples * part // parts for part in range(parts + 1))))


def samples_in(batch: Any) -> int:
    """How many a batch has, counted as Keras does."""
    return next(len(one) for one in keras.tree.flatten(batch) if one is not None)


def take(batch: Any, part: slice) -> Any:
    """A part of a batch, as a copy. Raises UsageError: not all that is in the batch has a row for each sample."""
    shapes = [tuple(one.shape) for one in keras.tree.flatten(batch) if one is not None]
    if len({shape[:1] for shape in shapes}) > 1:
        raise UsageError(
            f"a batch holds tensors of the shapes {shapes}, and cannot be cut by sample",
            hint="let the first axis of each count the samples",
        )
    return keras.tree.map_structure(lambda one: one[part].clone(), batch, none_is_leaf=False)


def compute(model: Any, batch: Any, *, training: bool, whole: bool) -> tuple[torch.Tensor, float, int]:
    """Keras's `train_step` up to its `backward`; returns the loss, how many things it is a mean over, and samples.

    Raises:
        UsageError: it is not the `whole` batch, and no one number says how much its loss counts.
    """
    x, y, weights = keras.utils.unpack_x_y_sample_weight(batch)
    samples, reduce = samples_in(x), losses.reduce_weighted_values
    counts: set[float] = set()

    def counted(
        values: Any, sample_weight: Any = None, mask: Any = None, reduction: Any = "", dtype: Any = None
    ) -> Any:
        counts.add(_things(samples, sample_weight, mask, reduction))
        return reduce(values, sample_weight, mask, reduction, dtype)

    predicted = model(x, training=training) if model._call_has_training_arg else model(x)
    with replaced(losses, "reduce_weighted_values", counted):
        loss = model._compute_loss(x=x, y=y, y_pred=predicted, sample_weight=weights, training=training)
    with torch.no_grad():
        model.compute_metrics(x, y, predicted, sample_weight=weights)
    if any(layer._losses for layer in model._flatten_layers()):  # what `add_loss` was given
        counts.add(samples)
    if len(counts) > 1 and not whole:
        raise UsageError(
            f"the terms of the loss are means over different numbers of things, {sorted(counts)}: one has a mask or "
            "weights that another has not (add_loss, an activity_regularizer, another output)",
            hint=f"say what is left out by sample_weight in place of a mask. Or, {_ONE_SLOT}",
        )
    return loss, max(counts, default=samples), samples


def _things(samples: int, weights: Any, mask: Any, reduction: Any) -> float:
    """What Keras divides a loss by, up to a factor that all parts have."""
    if reduction == "mean_with_sample_weight":
        weights = losses.apply_mask(weights, mask, dtype="float32", reduction=reduction)
        return samples if weights is None else float(keras.ops.sum(weights))
    return samples if mask is None else float(keras.ops.sum(mask))


@dataclasses.dataclass(frozen=True, slots=True)
class _Outcome:
    """What has come of a batch."""

    loss: torch.Tensor
    gradient: torch.Tensor
    metrics: dict[str, torch.Tensor]


def check(model: Any, batch: Any, parts: list[Any]) -> None:
    """Try a batch whole and in parts; metrics make their variables meanwhile. The model is as before afterwards.

    Raises:
        UsageError: the loss, or a metric, of the whole is not what comes of the parts.
    """
    kept = [(one, one.value.clone()) for one in model.non_trainable_weights]
    model.eval()  # batch norm and dropout are meant to differ
    whole = _try(model, [batch], seed=0)
    if len(parts) > 1 and not torch.equal(whole.loss, _try(model, [batch], seed=1).loss):
        script_misuse.tell(
            "keras mean",
            "the model's loss is random also outside of the training, so it was not tried whether it is a mean over "
            "the samples of a batch: it is taken for one",
        )
    elif len(parts) > 1:
        half = any(layer.compute_dtype in {"float16", "bfloat16"} for layer in model._flatten_layers())
        _compare(whole, _try(model, parts, seed=0), within=5e-2 if half else 1e-3)
    for variable, value in kept:
        variable.assign(value)
    model.reset_metrics()


def _try(model: Any, parts: list[Any], seed: int) -> _Outcome:
    """Put the parts together as a step does: losses by what they are means over, metrics by adding their variables."""
    # elsewhere some layers have no backward outside of the training
    trained = [one.value for one in model.trainable_weights if one.value.is_cpu]
    loss, total, gradient = torch.zeros(()), 0.0, torch.zeros(sum(one.numel() for one in trained))
    sums: dict[int, torch.Tensor] = {}
    for part in parts:
        seed_all(seed)
        seed_generators.begin()
        model.reset_metrics()
        with _one_noise():
            own, things, _ = compute(model, part, training=False, whole=len(parts) == 1)
        sums = {id(one): one.value + sums.get(id(one), 0) for one in model.metrics_variables}
        loss, total = loss + own.detach().sum().cpu() * things, total + things
        if trained and own.requires_grad:
            found = torch.autograd.grad(own.sum(), trained, materialize_grads=True)
            gradient += torch.cat([one.reshape(-1) for one in found]) * things
    for variable in model.metrics_variables:
        variable.assign(sums[id(variable)])
    metrics = {name: keras.ops.convert_to_tensor(value).clone() for name, value in model.get_metrics_result().items()}
    return _Outcome(loss / (total or 1), gradient / (total or 1), metrics)


@contextlib.contextmanager
def _one_noise() -> Iterator[None]:
    """A model that always draws (a VAE) gets the same numbers for each sample, in whatever part it is."""

    def drawn(plain: Any, shape: Any, *args: Any, **options: Any) -> Any:
        shape = tuple(map(int, shape))
        return plain((1, *shape[1:])[: len(shape)], *args, **{**options, "seed": 0}).expand(shape).clone()

    with contextlib.ExitStack() as stack:
        for name in ("normal", "uniform", "truncated_normal"):
            stack.enter_context(replaced(backend.random, name, functools.partial(drawn, getattr(backend.random, name))))
        yield


def _compare(whole: _Outcome, parts: _Outcome, within: float) -> None:
    if _differ(whole.loss, parts.loss, within / 10) or _differ(whole.gradient, parts.gradient, 5 * within):
        raise UsageError(
            f"the loss is no mean over the samples of a batch: that of the first one is {whole.loss:.6g}, and of its "
            f"parts comes {parts.loss:.6g}, or another gradient",
            hint='let it give a value for each sample by itself, without reduction="sum"; give add_loss a mean; '
            f"mask what collate_fn pads. Or, {_ONE_SLOT}",
        )
    for name, value in whole.metrics.items():
        if _differ(value, parts.metrics[name], 2e-2 + within):  # rounding may turn a guess
            raise UsageError(
                f"the metric {name} of a batch is not what comes of its parts: {value.tolist()} and "
                f"{parts.metrics[name].tolist()}",
                hint=f"let a function give a value for each sample, and a Metric add to its variables; pad all batches "
                f"to one length. Or, {_ONE_SLOT}",
            )


def _differ(one: torch.Tensor, other: torch.Tensor, within: float) -> bool:
    return bool((one.float() - other.float()).norm() > within * one.float().norm() + 1e-6)
