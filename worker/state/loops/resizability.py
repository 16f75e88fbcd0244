"""Determines how the position of a loop is transferred to another world size.

See docs/design/resizing.md.
"""

from __future__ import annotations

import enum
import gc
import itertools
import math
from collections.abc import Iterator, Mapping, MappingView, Sequence
from typing import Any, Literal

import numpy as np
import torch

from reknit._utils.errors import UsageError

from . import skipping

Resizable = bool | Literal["approximate"]
"""The script's declaration for an iterable that reknit cannot redistribute by itself.

* ``False``: The world size may change only between epochs.
* ``True``: The iterable's ``state_dict()`` is equal on all ranks, and valid at any world size.
* ``"approximate"``: The script accepts that a resize repeats or omits samples.
"""

_COUNTERS = (itertools.count, itertools.repeat, type(iter(range(0))))
_CONTAINERS = (Sequence, Mapping, MappingView, np.ndarray, torch.Tensor)
_ADAPTERS = (itertools.takewhile, itertools.islice, enumerate)


class TransferMethod(enum.Enum):
    """The ways in which a loop continues at another world size."""

    COUNT = enum.auto()  # The number of iterations is kept, as for epochs and steps.
    SAMPLES = enum.auto()  # The rest of the epoch is redistributed.
    STATE_DICT = enum.auto()  # The iterable loads its own position.
    ESTIMATE = enum.auto()  # Each rank skips about the same fraction of its new share.
    NONE = enum.auto()  # The world size can change only between epochs.


def check_argument(resizable: object) -> None:
    """Raise ``UsageError`` unless the argument is a valid value of ``resizable``."""
    if not isinstance(resizable, bool) and resizable != "approximate":
        raise UsageError(f'resizable must be True, False or "approximate", not {resizable!r}')


def check_declaration(iterable: object, resizable: Resizable) -> None:
    """Raise ``UsageError`` if an iterable cannot have the declared property."""
    check_argument(resizable)
    if resizable is True and not skipping.saves_position(iterable):
        raise UsageError(
            f"resizable=True declares that the state_dict() of the {type(iterable).__name__} is "
            "valid at any world size, but that object has no usable state_dict() and "
            "load_state_dict()",
            hint=(
                "give both methods to the loader itself, and not only to its dataset, or remove "
                "resizable=True; a range, a loader with a DistributedSampler and a stream that "
                "rank 0 dispatches need no declaration"
            ),
        )


def choose_transfer(
    iterable: object,
    resizable: Resizable,
    *,
    is_redistributable: bool,
    has_dataset: bool,
    encloses_loops: bool,
) -> TransferMethod:
    """Return how a loop over ``iterable`` continues at another world size.

    Typical results are::

        state.loop(stream, resizable=True)            STATE_DICT
        state.loop(loader_with_distributed_sampler)   SAMPLES
        state.loop(range(epochs))                     COUNT
        state.loop(stream, resizable="approximate")   ESTIMATE
        state.loop(stream)                            NONE

    ``"approximate"`` only permits an estimate, so the exact methods take precedence over it.

    Args:
        iterable: The argument of ``state.loop()``.
        resizable: The script's declaration for that iterable.
        is_redistributable: Whether the order of the samples is the same at every world size.
        has_dataset: Whether the iterable is or contains a ``DataLoader`` or an ``IterableDataset``.
        encloses_loops: Whether the body of the loop calls ``state.loop()``.
    """
    if resizable is True and not encloses_loops:  # Only the innermost loop saves a `state_dict()`.
        return TransferMethod.STATE_DICT
    if is_redistributable:
        return TransferMethod.SAMPLES

    reads_data = has_dataset or skipping.saves_position(iterable)
    counts_iterations = encloses_loops or is_enumeration(iterable)
    if counts_iterations and not reads_data:
        return TransferMethod.COUNT
    if resizable == "approximate":
        return TransferMethod.ESTIMATE
    return TransferMethod.NONE


def is_enumeration(iterable: Any) -> bool:
    """Return whether an iterable is a counter or a container.

    It may be inside a progress bar or an adapter such as ``islice``.
    """
    iterable = skipping.without_progress_bar(iterable)
    if isinstance(iterable, _ADAPTERS):
        # These C types have no attribute for their source, but report it to the garbage collector.
        # If no source is found, the result is false, so the count is not assumed to be valid.
        sources = [member for member in gc.get_referents(iterable) if isinstance(member, Iterator)]
        return any(map(is_enumeration, sources))
    return isinstance(iterable, _COUNTERS + _CONTAINERS)


class GlobalPosition:
    """A base class for reknit's own iterables whose ``state_dict()`` is valid at any world size."""


def is_stateful_stream(iterable: object) -> bool:
    """Return whether an iterable is a stream that saves its position.

    Until such a stream has produced an item, its position may still be the end of the previous
    epoch.
    """
    return skipping.saves_position(iterable) and not skipping.is_indexed(iterable)


def convert_count(
    count: int, *, lengths: tuple[int | None, int | None], world_sizes: tuple[int, int]
) -> int:
    """Return the number of items that covers the same fraction of an epoch after a resize.

    Each pair has the previous value first. If a length is unknown or zero, the size of an item is
    assumed to be unchanged, so 10 items on each of 4 ranks become 20 items on each of 2 ranks. The
    result is rounded up, so an epoch that has started never returns to position 0.
    """
    old_length, new_length = lengths
    if old_length and new_length:
        return math.ceil(count * new_length / old_length)
    old_size, new_size = world_sizes
    return math.ceil(count * old_size / new_size)
