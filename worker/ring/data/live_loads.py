"""Loads only some of the micro-batches that a sampler has drawn, and finds what loading changes."""

from __future__ import annotations

import collections
import copy
import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from torch.utils.data import DataLoader, Dataset, get_worker_info

from reknit._compat import torch_internals
from reknit.worker.state.attributes.descriptions import is_generator
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.attributes.watch import Change

from .batches import Fetched
from .loader import original_iter

Response = tuple[Fetched, bool]
"""A micro-batch, and whether it has changed an attribute in a loader process that has watched."""


@dataclasses.dataclass
class Demand:
    """What the caller will load. It may change at any time.

    Attributes:
        is_wanted: Whether to prefetch the micro-batch with this index.
        spacing: By this factor, the sampler may run further ahead than under plain ``python``.
        watches: Whether the loader processes report changes of their attributes.
    """

    is_wanted: Callable[[int], bool] = lambda _index: True
    spacing: int = 1
    watches: bool = False


@dataclasses.dataclass
class Request:
    """A drawn micro-batch. Its keys are None if a replay skips it."""

    index: int
    seed: int
    keys: Any
    is_sent: bool = False
    response: Any = None  # A `Response`, which may have a wrapped exception instead.


class RequestQueue:
    """Draws as far ahead as a ``DataLoader`` would, but sends it only the wanted requests.

    A ``DataLoader`` takes one request from its sampler for each response that it returns, and
    cannot wait for one. An empty request therefore fills each gap.
    """

    def __init__(self, demand: Demand) -> None:
        self.iterator: Iterator[Response | None] | None = None
        self._demand = demand
        self._drawn: Iterator[Request] = iter(())
        self._depth = 0
        self._ahead = collections.deque[Request]()
        self._sent = collections.deque[Request | None]()
        self._urgent: Request | None = None

    def open(self, loader: DataLoader[Any], drawn: Iterator[Request]) -> Iterator[Request]:
        """Start an epoch of a loader whose sampler is this object, and return all its requests."""
        self._drawn = drawn
        self._depth = loader.num_workers * (loader.prefetch_factor or 0)
        self._ahead.clear()
        self._sent.clear()
        self.iterator = original_iter(loader)
        return self._requests()

    def load(self, request: Request) -> Response:
        """Wait for the response to any request of this epoch."""
        self._urgent = request
        while request.response is None:
            self._advance()
        self._urgent = None
        response, request.response, request.is_sent = request.response, None, False
        fetched, has_effects = response
        if not isinstance(fetched, Fetched):
            fetched.reraise()
        return fetched, has_effects

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        self._draw(self._depth)
        while True:
            urgent = self._urgent
            request = urgent if urgent and not urgent.is_sent else self._next_wanted()
            self._sent.append(request)
            if request is None:
                yield ()
            else:
                request.is_sent = True
                yield request.index, request.seed, request.keys, self._demand.watches

    def _requests(self) -> Iterator[Request]:
        while self._draw(self._depth * self._demand.spacing + 1):
            while self._sent and self._sent[0] is None and self._next_wanted():
                self._advance()
            yield self._ahead.popleft()

    def _draw(self, count: int) -> int:
        while len(self._ahead) < count and (request := next(self._drawn, None)):
            self._ahead.append(request)
        return len(self._ahead)

    def _next_wanted(self) -> Request | None:
        unsent = (each for each in self._ahead if not each.is_sent and each.keys is not None)
        return next((each for each in unsent if self._demand.is_wanted(each.index)), None)

    def _advance(self) -> None:
        assert self.iterator is not None
        response = next(self.iterator)
        if request := self._sent.popleft():
            request.response = response


@dataclasses.dataclass
class Responses(Dataset[Any]):
    """The dataset of the ``DataLoader`` whose sampler is a `RequestQueue`."""

    read: Callable[[int, Any], Fetched]
    roots: Mapping[str, Any]

    def __getitem__(self, request: tuple[Any, ...]) -> Any:
        if not request:
            return None
        index, seed, keys, watches = request
        info = get_worker_info()
        if info is None:
            return self.read(seed, keys), False

        attributes = None
        if watches:
            roots = {name: Root(value, is_data=True) for name, value in self.roots.items()}
            attributes = ChangedAttributes(roots, (), lambda _loss: None)
        # A sample may depend on the process that would load it under plain `python`.
        number = index % info.num_workers
        usual = copy.copy(info)
        object.__setattr__(usual, "id", number)  # WorkerInfo is frozen.
        object.__setattr__(usual, "seed", info.seed - info.id + number)
        try:
            with torch_internals.worker_info(usual):
                fetched = self.read(seed, keys)
        except Exception:  # noqa: BLE001 - The worker may never need this micro-batch.
            return torch_internals.exception_wrapper()(where=f"in loader process {info.id}"), False
        return fetched, bool(attributes and loading_effects(attributes))


def loading_effects(
    attributes: ChangedAttributes, roots: Collection[str] | None = None
) -> list[Change]:
    """Return the changes since the latest poll that a later micro-batch could depend on."""

    def is_effect(value: Any) -> bool:
        # Each micro-batch has its own seeds, and a flag usually suppresses a repeated warning.
        is_opaque = any(part is value for part in attributes.describer.opaque_parts(value))
        return not (is_generator(value) or type(value) is bool or is_opaque)

    changes = attributes.changes("loading", thorough=False, roots=roots)
    return [change for change in changes if is_effect(change.new)]
