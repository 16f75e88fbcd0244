"""Keras's variables as the ring takes them.

To torch all variables of a Keras model are parameters, also the statistics that forward changes. So not the model is
tracked but a module with the same tensors, in which those are buffers; the variables of metrics are buffers that add.
"""

# ruff: noqa: SLF001 - as in `fit`

from __future__ import annotations

import collections
import contextlib
import gc
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import keras
import torch

from reknit.core.errors import StateError, UsageError
from reknit.worker.session.ring_api import Ring

_MERGES = {"sum": "sum", "only_first_replica": "first"}
"""Keras's `aggregation`, and the ring's name for it; a mean is what the ring takes by itself."""
_SMALL = 4096
"""Numbers in a variable outside of the model up to which it goes along with the state."""


class Optimizer(torch.optim.Optimizer):
    """The model's optimizer as one of torch's, whose states the workers compare; also what scales its loss."""

    def __init__(self, model: Any, parameters: Iterable[torch.nn.Parameter]) -> None:
        super().__init__(parameters, {})
        self._model = model

    def scale(self, loss: torch.Tensor) -> Any:
        """As a `GradScaler` does."""
        return self._model.optimizer.scale_loss(loss)

    def step(self, closure: None = None) -> None:  # type: ignore[override]  # noqa: ARG002 - as in torch
        """Apply the step's gradient: clipping, accumulation, averages and loss scale are Keras's own."""
        trained = self._model.trainable_weights
        gradients = [one.value.grad for one in trained]
        if any(one is not None for one in gradients):  # else a mask has left nothing of the batch
            with torch.no_grad():
                self._model.optimizer.apply(gradients, trained)

    def state_dict(self) -> dict[str, Any]:
        """See `ring.track`."""
        values = [one.value.detach() for one in self._model.optimizer.variables]
        # these are copied while the next step runs, and a callback may set the learning rate meanwhile
        return super().state_dict() | {"variables": [one if one.dim() else one.clone() for one in values]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """See `ring.track`."""
        variables, values = self._model.optimizer.variables, state_dict["variables"]
        if len(variables) != len(values):
            raise StateError(f"it has {len(variables)} variables, and the run's has {len(values)}")
        for variable, value in zip(variables, values, strict=True):
            variable.assign(value)


class Variables:
    """All of them, when model, optimizer and metrics are built.

    Tracked itself for what is frozen, and for variables outside of the model: a loss's weight that a callback sets.
    """

    def __init__(self, model: Any) -> None:
        self._model, self._layers = model, model._flatten_layers()
        statistics = [
            one
            for layer in self._layers
            for one in layer._non_trainable_variables
            if one.aggregation != "none" or isinstance(layer, keras.layers.BatchNormalization)
        ]
        buffers = {id(one) for one in (*statistics, *model.metrics_variables)}
        self._modules = {"model": torch.nn.Module(), "metrics": torch.nn.Module()}
        self._merges: dict[str, str] = {}
        for root, variables in (("model", model.weights), ("metrics", model.metrics_variables)):
            for name, one in _named(variables).items():
                if id(one) not in buffers:
                    self._modules[root].register_parameter(name, one.value)
                    continue
                self._modules[root].register_buffer(name, one.value.detach())
                if one.aggregation in _MERGES:
                    self._merges[f"{root}.{name}"] = _MERGES[one.aggregation]
        for number, layer in enumerate(self._layers):
            if isinstance(layer, keras.layers.TorchModuleWrapper):  # Keras knows nothing of its buffers
                self._modules["model"].add_module(f"torch_{number}", layer.module)
        self.optimizer = Optimizer(model, self._modules["model"].parameters())
        self._built = self._identity()
        others = _others({*map(id, (*model.variables, *model.metrics_variables, *model.optimizer.variables))})
        paths = collections.Counter(one.path for one in others)
        self._outside = {one.path: one for one in others if paths[one.path] == 1 and one.value.numel() <= _SMALL}
        # a metric of a callback's is reset before it is used
        left = [one for one in others if one.path not in self._outside and one.synchronization != "on_read"]
        self._fixed = [(one, one.value._version) for one in left]
        self._steady = [*(one for one in model.weights if id(one) not in buffers), *self._outside.values()]

    def track(self, ring: Ring) -> None:
        """Give all to the ring."""
        ring.track(**self._modules, optimizer=self.optimizer, variables=self)
        for name, how in self._merges.items():
            ring.merge(name, how)

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        """Around a forward pass. Raises UsageError: it has changed a variable of which nobody can make one value."""
        before = [one.value._version for one in self._steady]
        yield
        for one, version in zip(self._steady, before, strict=True):
            if one.value._version != version:
                raise UsageError(
                    f"the forward pass changes {one.path}, and each part of a batch would leave another value in it",
                    hint="make it a weight of a layer, and say how they become one: add_weight(trainable=False, "
                    'aggregation="mean"), or "sum"; change trainable weights in a constraint or a callback',
                )

    def check(self) -> None:
        """Between two steps. Raises UsageError: a callback has made or changed what nobody else can be given."""
        if self._identity() != self._built:
            raise UsageError(
                "the model has got other weights, metrics or another optimizer in the middle of fit",
                hint="build and compile it before; train a further stage as a run of its own",
            )
        for one, version in self._fixed:
            if one.value._version != version:
                raise UsageError(
                    f"{one.path} changes during fit and is no weight of the model: who comes later would lack it",
                    hint="make it a weight of the model; for an average of the weights the optimizer has use_ema",
                )

    def _identity(self) -> list[int]:
        model = self._model
        return [id(one) for one in (*model.weights, *model.metrics_variables, *model.optimizer.variables)]

    def state_dict(self) -> dict[str, Any]:
        """See `ring.track`."""
        return {
            "trainable": [bool(one._trainable) for one in (*self._layers, *self._model.weights)],
            "outside": {path: one.value.detach() for path, one in sorted(self._outside.items())},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `ring.track`; `requires_grad` has come with the weights."""
        for one, trainable in zip((*self._layers, *self._model.weights), state["trainable"], strict=True):
            one._trainable = trainable
        for path, value in state["outside"].items():
            if path in self._outside:
                self._outside[path].assign(value)


def _named(variables: Iterable[Any]) -> dict[str, Any]:
    """Each once, by names that torch takes; Keras's paths need not differ."""
    found: dict[str, Any] = {}
    for one in {id(one): one for one in variables}.values():
        name = "".join(letter if letter.isalnum() or letter == "/" else "_" for letter in one.path)
        found[name if "/" in name and name not in found else f"{name}/{len(found)}"] = one
    return found


def _others(known: set[int]) -> list[Any]:
    """The variables of the process that are not `known`: a loss may have one in a closure, or among its globals."""
    gc.collect()  # what nobody uses any more is gone in some workers, and not yet in others
    found = (one for one in gc.get_objects() if issubclass(type(one), keras.Variable) and id(one) not in known)
    return [one for one in found if one._value is not None and one.name != "seed_generator_state"]
