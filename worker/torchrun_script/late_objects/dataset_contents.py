"""The data themselves, where a script changes them on its dataset: samples that are shuffled, filtered or relabelled.

What has changed since the first step goes along if it is plain and not too large. Of anything else a digest does: a
worker that comes later may have made the same, at the top of its epoch, and is refused if it has not.
"""

from __future__ import annotations

import itertools
import operator
from typing import Any

import numpy as np
import torch

from reknit.core.errors import StateError
from reknit.formats.non_tensor_codec import Encoder
from reknit.worker.data import content_digest
from reknit.worker.process import script_misuse
from reknit.worker.script import value_snapshot
from reknit.worker.state.value_bytes import from_bytes, to_bytes
from reknit.worker.torchrun_script.script_state import array_changes
from reknit.worker.torchrun_script.script_state.table_aliases import is_array

from . import dataset_settings

_FEW = 64
_MOST_SENT = 256 << 20
"""Bytes of arrays that go along: with each copy of the state, in one message."""
_CONTAINERS = (list, tuple, dict, set)


class _Seen:
    """A value as it was: its items, and theirs, by identity; its arrays by content if they are few."""

    def __init__(self, value: Any) -> None:
        self.value, self._items = value, _items(value)
        arrays = [one for one in self._items if is_array(one)] if len(self._items) <= _FEW else []
        self._hashed = [
            (one, array_changes.FirstContents(one)) for one in arrays if one.nbytes <= array_changes.MOST_HASHED
        ]
        self._sampled = [(one, array_changes.spots(one)) for one in arrays if one.nbytes > array_changes.MOST_HASHED]

    def same(self, value: Any) -> bool:
        items = _items(value)
        return (
            len(items) == len(self._items)
            and all(map(operator.is_, items, self._items))
            and not any(first.differ_from(one) for one, first in self._hashed)
            and all(array_changes.spots(one) == first for one, first in self._sampled)
        )


class DatasetContents:
    """See the module; made in the first round."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._seen = {one.path: _Seen(one.get()) for one in dataset_settings.contents(dataset)}
        self._changed: dict[str, list[Any]] = {}

    def export(self) -> dict[str, list[Any]]:
        """Path -> bytes or digest, and whether it is still the same object, of what has changed."""
        here = {one.path: one.get() for one in dataset_settings.contents(self._dataset)}
        for path, value in here.items():
            seen = self._seen.get(path)
            if seen is None or not seen.same(value):
                in_place = seen is not None and seen.value is value and self._changed.get(path, [True])[-1]
                self._seen[path], self._changed[path] = _Seen(value), [_told(value, path), in_place]
        return {path: told for path, told in self._changed.items() if path in here}

    def arrive(self, changed: dict[str, list[Any]]) -> str:
        """Take over what another worker has exported. Returns why this one would read other data; empty if not."""
        here = {one.path: one for one in dataset_settings.contents(self._dataset, also=changed)}
        for path, (told, in_place) in changed.items():
            if path not in here:
                continue
            text = f"{path} was changed in mid training, and cannot go along to a worker that comes later"
            hint = "make it of the epoch's number alone at the top of each epoch, or change a list of indices instead"
            if isinstance(told, bytes):
                value = from_bytes(told)
                if not (in_place and _filled(here[path].get(), value)):
                    here[path].set(value)
            elif not told:
                script_misuse.tell(path, f"{text}, nor be compared: the data may be others here; {hint}")
            elif told != _digest(here[path].get()):
                return f"{text}: {hint}"
            self._seen[path], self._changed[path] = _Seen(here[path].get()), [told, in_place]
        return ""


def _items(value: Any) -> list[Any]:
    if not isinstance(value, _CONTAINERS):
        return [value]
    items = [*value, *value.values()] if isinstance(value, dict) else list(value)
    if not {list, dict}.isdisjoint(map(type, items)):  # `samples[i]["label"] = …`; long rows are data, as arrays are
        rows = (one for one in items if type(one) in (list, dict) and (len(one) <= _FEW or len(items) <= _FEW))
        items += list(itertools.chain.from_iterable(one.values() if type(one) is dict else one for one in rows))
    return items


def _told(value: Any, path: str) -> bytes | int:
    sizes: list[int] = []

    def take(tensor: torch.Tensor, _path: str) -> int:
        sizes.append(tensor.nbytes)
        return 0

    try:
        if is_array(value) and value.nbytes > _MOST_SENT:
            return _digest(value)
        Encoder(take).encode(value, path)
        return to_bytes(value, path) if sum(sizes) <= _MOST_SENT else _digest(value)
    except StateError:
        return _digest(value)


def _digest(value: Any) -> int:
    """0: what it holds cannot be seen."""
    if is_array(value):
        digest = array_changes.spots if value.nbytes > array_changes.MOST_HASHED else array_changes.digest
        value = tuple(value.shape), digest(value)
    # a table of other things may be a cache of pictures, which is another one in each worker
    return 0 if isinstance(value, dict) else content_digest.digest(value)


def _filled(here: Any, value: Any) -> bool:
    """In place, since the script may hold it under another name; False if that cannot be."""
    if type(here) is not type(value):
        return False
    if isinstance(here, np.ndarray | torch.Tensor):
        if fits := (here.shape, here.dtype) == (value.shape, value.dtype):
            here[...] = value
        return fits
    if isinstance(here, tuple):
        return len(here) == len(value) and all(map(_filled, here, value))
    if isinstance(here, list | dict | set):
        value_snapshot.refill(here, value)
        return True
    return False
