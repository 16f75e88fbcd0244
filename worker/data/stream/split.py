"""A stream in as many parts as a step has slots: by its own means where it has any, else as a whole.

A dataset that asks `get_worker_info()`, itself or in a loader's `worker_init_fn`, is given its part as torch gives it
to a loader process; one of Hugging Face's is split as for so many nodes. Whatever does neither gives all its samples
each time: then each worker reads them all.
"""

from __future__ import annotations

import copy
import importlib
import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from reknit.runtime import _torch_compat
from reknit.runtime.errors import UnsupportedInRingMode
from reknit.sampling.sample_order import slot_seed
from reknit.worker.data import content_digest

from .part import Opened


class Info:
    """What `get_worker_info()` gives; it notes whether it was asked how many parts there are."""

    worker_method = "multiprocessing"
    rng = None

    def __init__(self, part: int, parts: int, seed: int, dataset: Any) -> None:
        self.part, self.parts, self.seed, self.dataset = part, parts, seed, dataset
        self.asked = False

    @property
    def id(self) -> int:
        """Number of the part."""
        return self.part

    @property
    def num_workers(self) -> int:
        """Number of parts."""
        self.asked = True
        return self.parts


class Split:
    """A dataset's parts.

    Args:
        dataset: iterable; it is copied for each part.
        parts: how many are wanted.
        seed: seeds all generators.
        root: root of the random numbers, for the seed that `get_worker_info()` tells.
        prepare: a loader's `worker_init_fn`: it may tell the dataset which part to give.

    Attributes:
        dataset: as given.
    """

    def __init__(
        self,
        dataset: Any,
        parts: int,
        seed: Callable[[int], None],
        root: int = 0,
        prepare: Callable[[int], None] | None = None,
    ) -> None:
        self.dataset, self._seed, self._root, self._prepare = dataset, seed, root, prepare
        self.parts = parts  # how many there are: as many as wanted, or 1
        self._by_node = _by_node(dataset)
        if self._by_node is None and (parts > 1 or prepare is not None) and not self._splits_itself():
            self.parts = 1

    def open(self, part: int, epoch: int, state: Any = None) -> Opened:
        """Begin a part in an epoch, or go on from a state."""
        return self._open(part, epoch, state, None)

    def _splits_itself(self) -> bool:
        """True if it asks how many parts there are, and has something for each: there may be fewer files than parts.

        Raises:
            UsageError: `worker_init_fn` splits it by a number of its own.
        """
        first, second = (self._begins(part, max(2, self.parts)) for part in (0, 1))
        (one, asked), (other, _) = first, second
        if self._prepare is not None and not asked and one and other and one != other:
            raise UnsupportedInRingMode(
                "worker_init_fn splits the stream by a number that it does not ask for: parts of it would be missing",
                hint="take it from torch.utils.data.get_worker_info().num_workers",
            )
        if self.parts == 1 or not asked or not one or one == other:
            return False
        return self._begins(self.parts - 1, self.parts)[0] != 0

    def _begins(self, part: int, parts: int) -> tuple[int, bool]:
        """A digest of the first samples of a part, 0 if there are none; and whether it was asked how many there are."""
        info = Info(part, parts, 0, self.dataset)
        self._seed(0)
        try:
            samples = list(itertools.islice(self._open(part, 0, None, info)[0], 2))
        except Exception:  # noqa: BLE001 - some say so if there is nothing for a part; what else is wrong comes again
            samples = []
        return content_digest.digest(samples) if samples else 0, info.asked

    def _open(self, part: int, epoch: int, state: Any, info: Info | None) -> Opened:
        data = self.dataset
        with suppress(TypeError):  # nothing that is gone through could change it then
            data = copy.copy(data)
        own = self._by_node is None
        info = info or Info(part if own else 0, self.parts if own else 1, slot_seed(self._root, epoch, part), data)
        info.dataset = data
        if self._prepare is not None:
            with _torch_compat.worker_info(info):
                self._prepare(info.part)
        if not own and self.parts > 1:
            data = self._by_node(data, rank=part, world_size=self.parts)
        if info.parts == 1:
            info = None
        if callable(getattr(data, "set_epoch", None)):
            data.set_epoch(epoch)
        whose = data if callable(getattr(data, "load_state_dict", None)) else None
        if state is not None and whose is not None:
            whose.load_state_dict(state)
        with _torch_compat.worker_info(info):
            iterator = iter(data)
        if whose is None and callable(getattr(iterator, "load_state_dict", None)):
            whose = iterator
            if state is not None:
                iterator.load_state_dict(state)
        return _read(iterator, info), getattr(whose, "state_dict", None)


def _by_node(dataset: Any) -> Any:
    """Hugging Face's own way to split, if it is one of its streams."""
    kind = getattr(sys.modules.get("datasets"), "IterableDataset", None)  # a script may have a `datasets` of its own
    if not isinstance(kind, type) or not isinstance(dataset, kind) or not hasattr(dataset, "_ex_iterable"):
        return None
    return importlib.import_module("datasets.distributed").split_dataset_by_node


def _read(iterator: Iterator[Any], info: Info | None) -> Iterator[Any]:
    while True:
        with _torch_compat.worker_info(info):
            try:
                sample = next(iterator)
            except StopIteration:
                return
        yield sample
