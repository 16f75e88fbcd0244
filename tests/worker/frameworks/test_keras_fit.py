"""Keras's `fit` in a ring of one trains what the library's own does, up to rounding; or says why it cannot."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, TensorDataset

os.environ["KERAS_BACKEND"] = "torch"

import keras
from keras import callbacks, layers, ops, optimizers

from reknit.core.errors import UsageError
from reknit.keras import fit

pytestmark = pytest.mark.filterwarnings("ignore:`shuffle=True` was passed", "ignore:__array__ implementation")

CHANCE = np.random.default_rng(0)
X = CHANCE.normal(size=(120, 4)).astype("float32")  # batches of 50, 50 and 20: parts of 16, 17, 17, and of 10, 10
Y = (X.sum(1) > 0).astype("int32")
WORDS = CHANCE.integers(1, 9, (120, 6)) * (np.arange(6) < CHANCE.integers(1, 7, (120, 1)))
ARRAYS = {"x": X, "y": Y, "batch_size": 50}


def dense(*more: Any, **compiled: Any) -> Any:
    hidden = layers.Dense(8, activation="tanh", kernel_regularizer="l2")
    model = keras.Sequential([keras.Input((4,)), hidden, *more, layers.Dense(1, activation="sigmoid")])
    model.compile(**{"optimizer": optimizers.SGD(0.1, momentum=0.9), "loss": "binary_crossentropy"} | compiled)
    return model


def masked(mask_zero: bool = True, metric: str | None = "accuracy", **more: Any) -> Any:
    model = keras.Sequential(
        [layers.Embedding(9, 4, mask_zero=mask_zero), layers.Dense(9, activation="softmax", **more)]
    )
    model.compile(optimizers.SGD(0.5), "sparse_categorical_crossentropy", metrics=metric and [metric])
    return model


def padded() -> Any:
    texts = sorted((torch.tensor(words[words > 0]) for words in WORDS), key=len)
    return DataLoader(texts, 50, collate_fn=lambda some: (pad_sequence(some, batch_first=True),) * 2)


def two_outputs() -> Any:
    inputs = {"a": keras.Input((4,), name="a"), "b": keras.Input((4,), name="b")}
    hidden = layers.TorchModuleWrapper(torch.nn.Linear(4, 4), output_shape=(None, 4))(inputs["a"] + inputs["b"])
    model = keras.Model(inputs, [layers.Dense(1, name="p")(hidden), layers.Dense(4, name="q")(hidden)])
    model.compile("sgd", ["mse", "mae"], loss_weights=[1.0, 0.5])
    return model


class Batches(keras.utils.PyDataset):
    def __init__(self) -> None:
        super().__init__()
        self.rows = np.arange(120)

    def __len__(self) -> int:
        return 3

    def __getitem__(self, index: int) -> Any:
        rows = self.rows[index * 50 : index * 50 + 50]
        return X[rows], Y[rows]

    def on_epoch_end(self) -> None:
        self.rows = np.roll(self.rows, 7)


class StopsEarly(callbacks.Callback):
    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.model.stop_training = int(self.model.optimizer.iterations.numpy()) == 5


def with_callbacks() -> dict[str, Any]:
    used = [
        callbacks.EarlyStopping(patience=3, min_delta=1.0, restore_best_weights=True),
        callbacks.ReduceLROnPlateau(patience=1, min_delta=1.0),
        callbacks.LearningRateScheduler(lambda epoch, rate: rate / (1 + epoch)),
    ]
    return ARRAYS | {"callbacks": used, "validation_split": 0.1, "epochs": 9, "initial_epoch": 1}


def averaged() -> Any:
    inner = optimizers.SGD(0.1, use_ema=True, ema_momentum=0.5, gradient_accumulation_steps=2, global_clipnorm=0.1)
    return dense(optimizer=optimizers.LossScaleOptimizer(inner, dynamic_growth_steps=2))


SAME: dict[str, Callable[[], tuple[Any, dict[str, Any]]]] = {
    "callbacks": lambda: (dense(optimizer="adam", metrics=["accuracy", "auc", "precision"]), with_callbacks()),
    "class weights": lambda: (dense(weighted_metrics=["accuracy"]), ARRAYS | {"class_weight": {0: 3.0}}),
    "a mean by weights": lambda: (
        dense(loss=keras.losses.BinaryCrossentropy(reduction="mean_with_sample_weight")),
        ARRAYS | {"sample_weight": 1 + np.abs(X[:, 0]) / 10},
    ),
    "optimizer": lambda: (averaged(), ARRAYS | {"validation_data": (X, Y), "callbacks": [callbacks.SwapEMAWeights()]}),
    "padded": lambda: (masked(metric=None), {"x": padded()}),
    "activity": lambda: (dense(layers.ActivityRegularization(l1=0.1)), ARRAYS),
    "masks": lambda: (masked(), {"x": WORDS, "y": WORDS, "batch_size": 50}),
    "two outputs": lambda: (two_outputs(), {"x": {"a": X, "b": X**2}, "y": [Y, X], "batch_size": 50}),
    "loader": lambda: (dense(), {"x": DataLoader(TensorDataset(torch.tensor(X), torch.tensor(Y)), batch_size=50)}),
    "dataset": lambda: (dense(), {"x": Batches(), "class_weight": {1: 2.0}}),
    "stops in an epoch": lambda: (dense(), ARRAYS | {"callbacks": [StopsEarly()], "shuffle": False}),
}


@pytest.mark.parametrize("case", SAME)
def test_it_trains_what_keras_does(case: str) -> None:
    ends = []
    for train in (keras.Model.fit, fit):
        keras.backend.clear_session(free_memory=False)
        keras.utils.set_random_seed(0)
        model, said = SAME[case]()
        history = train(model, **{"epochs": 3, "verbose": 0} | said)
        ends.append((history.epoch, history.history, model.get_weights()))
    (epochs, history, weights), (our_epochs, our_history, our_weights) = ends
    assert (our_epochs, our_history.keys()) == (epochs, history.keys())
    for name, values in history.items():
        np.testing.assert_allclose(our_history[name], values, rtol=1e-5, atol=1e-6, err_msg=name)
    for ours, theirs in zip(our_weights, weights, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=1e-5, atol=1e-6)


class Counts(layers.Layer):
    def __init__(self, aggregation: str) -> None:
        super().__init__()
        self.seen = self.add_weight(
            shape=(), initializer="zeros", trainable=False, aggregation=aggregation, name="seen"
        )

    def call(self, x: Any) -> Any:
        self.seen.assign_add(len(x))
        return x


def test_what_the_forward_pass_changes_is_that_of_the_whole_batch() -> None:
    model = keras.Sequential([keras.Input((4,)), layers.BatchNormalization(momentum=0.0), Counts("sum")])
    model.compile("sgd", "mse")
    fit(model, X, X, batch_size=120, verbose=0)
    np.testing.assert_allclose(model.layers[0].moving_mean.numpy(), X.mean(0), atol=1e-6)
    assert model.layers[1].seen.numpy() == 120


def test_random_layers_differ_by_slot_and_step_and_agree_by_their_seed() -> None:
    drawn: list[list[bytes]] = []

    class Draws(layers.Layer):
        def __init__(self) -> None:
            super().__init__()
            self.seeds = [keras.random.SeedGenerator(seed) for seed in (1, 1, 2, None)]

        def call(self, x: Any, training: bool = False) -> Any:
            if training:
                drawn.append([keras.random.normal((4,), seed=seed).numpy().tobytes() for seed in (*self.seeds, None)])
            return x

    fit(dense(Draws()), X[:96], Y[:96], batch_size=48, verbose=0)
    assert len(drawn) == 6
    assert all(one[0] == one[1] for one in drawn)
    assert len({numbers for one in drawn for numbers in one}) == 6 * 4


class OwnStep(keras.Sequential):
    def train_step(self, data: Any) -> Any:
        return super().train_step(data)


class Anneals(layers.Layer):
    calls = 0

    def call(self, x: Any) -> Any:
        self.calls += 1
        return x


class Samples(layers.Layer):
    def call(self, x: Any) -> Any:
        self.add_loss(ops.sum(x**2))
        return x + keras.random.normal(ops.shape(x))


class Largest(keras.metrics.Sum):
    def update_state(self, y: Any, predicted: Any, sample_weight: Any = None) -> None:
        self.total.assign(ops.maximum(self.total, ops.max(predicted)))


class Cursor(Batches):
    def __getitem__(self, index: int) -> Any:
        self.on_epoch_end()
        return super().__getitem__(0)


class Table(Batches):
    def on_epoch_end(self) -> None:
        self.rows = np.roll(self.rows, 1)
        self.table = range(int(self.rows[0]))


def compiled(model: Any) -> Any:
    model.compile("sgd", "mse")
    return model


def by_iterator() -> Any:
    rates = itertools.repeat(0.1)
    return callbacks.LearningRateScheduler(lambda epoch: next(rates))


REFUSED: dict[str, Callable[[], tuple[Any, dict[str, Any]]]] = {
    "a train_step of OwnStep's own": lambda: (compiled(OwnStep([layers.Dense(1)])), ARRAYS),
    "the loss is no mean": lambda: (dense(loss=keras.losses.MeanSquaredError(reduction="sum")), ARRAYS),
    "no mean over the samples": lambda: (dense(loss=lambda y, p: ops.std(p[:, 0] - y)), ARRAYS),
    "loss is no mean over": lambda: (dense(Samples()), ARRAYS),
    "no mean over the samples of": lambda: (masked(mask_zero=False), {"x": padded()}),
    "different numbers of things": lambda: (
        masked(activity_regularizer="l1"),
        {"x": WORDS, "y": WORDS, "batch_size": 50},
    ),
    "the metric largest": lambda: (dense(metrics=[Largest(name="largest")]), ARRAYS),
    "forward pass changes .*seen": lambda: (dense(Counts("none")), ARRAYS),
    "calls changes with each forward pass": lambda: (dense(Anneals()), ARRAYS),
    "SpectralNormalization": lambda: (dense(layers.SpectralNormalization(layers.Dense(2))), ARRAYS),
    "steps_per_epoch=2": lambda: (dense(), ARRAYS | {"steps_per_epoch": 2}),
    "steps_per_execution": lambda: (dense(steps_per_execution=2), ARRAYS),
    "GeneratorData": lambda: (dense(), {"x": ((X, Y) for _ in range(9))}),
    "Cursor gives another batch 0": lambda: (dense(), {"x": Cursor()}),
    "makes x.table anew": lambda: (dense(), {"x": Table()}),
    "rates is an iterator": lambda: (dense(), ARRAYS | {"callbacks": [by_iterator()]}),
    "BackupAndRestore": lambda: (dense(), ARRAYS | {"callbacks": [callbacks.BackupAndRestore("nowhere")]}),
}


@pytest.mark.parametrize("text", REFUSED)
def test_what_would_train_something_else_is_refused(text: str) -> None:
    model, said = REFUSED[text]()
    with pytest.raises(UsageError, match=text) as refusal:
        fit(model, **said, verbose=0)
    assert refusal.value.hint
    assert model.optimizer.iterations.numpy() == 0


def test_a_second_fit_is_refused_before_the_first() -> None:
    def stages(model: Any) -> None:
        fit(model, X, Y)
        model.compile("adam", "mse")
        fit(model, X, Y)

    def folds(model: Any) -> None:
        for _ in range(2):
            fit(model, X, Y)

    def chosen(model: Any, stage: int = 1) -> None:
        if stage == 1:
            fit(model, X, Y, verbose=0)
        if stage == 2:
            fit(model, X, Y)

    with pytest.raises(UsageError, match="fit is called again in line"):
        stages(dense())
    with pytest.raises(UsageError, match="fit is called again by the loop"):
        folds(dense())
    chosen(dense())
