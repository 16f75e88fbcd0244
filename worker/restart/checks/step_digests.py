"""Computes the digests of a step.

A correct resume must never appear to differ. The digests therefore omit arbitrary objects, whose
representation can depend on the process. If such an object affects training, the weights differ.
Any change of the hashed bytes makes a resume from an existing checkpoint appear to differ.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterator, Mapping

import numpy as np
import torch
import xxhash

from reknit.checkpoint.codec import has_plain_data
from reknit.worker.device.checksums import checksums
from reknit.worker.state.checks import projections
from reknit.worker.state.checks.levels import Level, worst_level
from reknit.worker.state.items import random_state
from reknit.worker.state.items._compat import is_partitioned, local_weights
from reknit.worker.state.items.items import Items, nested_tensors
from reknit.worker.state.items.optimizers import parameters_of
from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.tensors.dtensors import is_dtensor, local

_MAX_NESTING = 8  # Deeper containers are ignored, which also ends reference cycles.


class StepStart:
    """The projections of the state before a step, from which those of its changes follow."""

    def __init__(self, items: Items) -> None:
        self._items = items
        self._parameters = _stored_parameters(items)
        self._weights = self._project_weights()
        self._momentum = self._project_momentum()

    def complete(self, digests: StepDigests) -> StepDigests:
        """Add the projections of the step that has just ended to its digests."""
        sums = self._project_weights() - self._weights
        has_update = bool(sums.any())
        if not has_update:
            sums = projections.project((one.grad for one in self._parameters), sampled=True)
        return digests._replace(
            has_update=int(has_update),
            projection=projections.encode(sums),
            momentum=projections.encode(self._project_momentum() - self._momentum),
        )

    def _project_weights(self) -> projections.Sums:
        return projections.project(map(_local_part, self._parameters), sampled=True)

    def _project_momentum(self) -> projections.Sums:
        """Project the first of each parameter's statistics, such as Adam's ``exp_avg``."""
        tensors = []
        for optimizer in _optimizers(self._items):
            for parameter in parameters_of(optimizer):
                state = getattr(optimizer, "state", {}).get(parameter)
                found = dict(nested_tensors(state, ""))
                names = [name for name in found if found[name].shape == parameter.shape]
                tensors.append(found[min(names)] if names else None)
        return projections.project(tensors, sampled=True)


def perturb_weights(items: Items, amount: int) -> None:
    """Make the next steps round differently. The state must not be saved afterward."""
    trained = (parameter for parameter in _stored_parameters(items) if parameter.requires_grad)
    projections.perturb(map(_local_part, trained), amount)


def _stored_parameters(items: Items) -> list[torch.Tensor]:
    # After an evaluation, FSDP2 may leave gathered copies, which the next step frees.
    parameters = items.parameters()
    return (list(filter(is_dtensor, parameters)) or parameters) + _loose_weights(items)


def _loose_weights(items: Items) -> list[torch.Tensor]:
    """Return the declared tensors that a script trains without a module or an optimizer."""
    parameters = set(map(id, items.parameters()))
    tensors = dict(nested_tensors(items.plain_values(), ""))
    return [
        tensor
        for _, tensor in sorted(tensors.items())
        if tensor.requires_grad and tensor.is_leaf and id(tensor) not in parameters
    ]


def _optimizers(items: Items) -> list[torch.optim.Optimizer]:
    return [item for item in items.values.values() if isinstance(item, torch.optim.Optimizer)]


def _local_part(parameter: torch.Tensor) -> torch.Tensor:
    return local_weights(parameter) if is_partitioned(parameter) else parameter


def of_step(items: Items, batch_digest: int) -> StepDigests:
    """Return the digests of the step that has just ended. This waits for the device."""
    weights: list[torch.Tensor | None] = []
    # A step that only accumulates gradients leaves the parameters unchanged, whatever it computes.
    for parameter in items.parameters():
        weights += parameter, parameter.grad
    learning_rates = [group.get("lr") for item in _optimizers(items) for group in item.param_groups]
    generators = random_state.capture(items.device())
    return StepDigests(
        batch=batch_digest,
        learning_rates=of_value(learning_rates),
        torch_generators=of_value([generators.cpu, generators.accelerator]),
        numpy_generator=of_value(generators.numpy),
        python_generator=of_value(generators.python),
        declared_generators=of_value(items.generator_states()),
        weights=of_value(weights),
        has_nan=int(worst_level(weights) is Level.NAN),
        loose_weights=of_value([(weight, weight.grad) for weight in _loose_weights(items)]),
    )


def of_value(value: object, depth: int = 0) -> int:
    """Return a digest of the dense tensors, arrays, numbers and strings in nested containers.

    It covers string keys and the nesting, but not shapes, dtypes or the order of a mapping. Lists
    and tuples are equivalent, and a DTensor contributes this rank's shard.
    """
    hasher = xxhash.xxh3_64()
    tensors = []  # They are hashed together, so that each device is synchronized only once.
    for leaf in _flatten(value, depth):
        match leaf:
            case torch.Tensor() if has_plain_data(shard := local(leaf)):
                tensors.append(shard)
            # The bytes of an object array are addresses.
            case np.ndarray() | np.generic() if not leaf.dtype.hasobject:
                hasher.update(leaf.tobytes())
            case bytes():
                hasher.update(leaf)
            case int() | float() | str():
                hasher.update(f"{leaf!a},".encode())
    hasher.update(repr(checksums(tensors)).encode())
    return hasher.intdigest()


def _flatten(value: object, depth: int) -> Iterator[object]:
    """Yield leaves and delimiters: ``{"x": [1]}`` yields ``"{", "x", "[", 1, "]", "}"``."""
    if depth > _MAX_NESTING:
        return
    depth += 1
    if isinstance(value, Mapping):
        # The insertion order may derive from a set, and the string of an arbitrary key may contain
        # its address. Entries with such keys are therefore ordered by their digests.
        yield "{"
        for key in sorted(filter(_is_plain_key, value), key=str):
            if isinstance(key, str):  # Any other key may be the identity of an object.
                yield key
            yield from _flatten(value[key], depth)
        yield from sorted(of_value(value[key], depth) for key in value if not _is_plain_key(key))
        yield "}"
    elif isinstance(value, list | tuple):
        yield "["
        for element in value:
            yield from _flatten(element, depth)
        yield "]"
    elif dataclasses.is_dataclass(value):
        # Its other fields may be metadata, such as the loading time.
        for field in dataclasses.fields(value):
            leaves = _flatten(getattr(value, field.name, None), depth)
            yield from (leaf for leaf in leaves if isinstance(leaf, torch.Tensor | np.ndarray))
    else:
        yield value


def _is_plain_key(key: object) -> bool:
    if isinstance(key, tuple):
        return all(map(_is_plain_key, key))
    return isinstance(key, str | bytes | int | float | enum.Enum | np.generic | None)
