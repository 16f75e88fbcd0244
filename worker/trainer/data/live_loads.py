"""Loads only some of the micro-batches that a sampler has drawn, and finds what loading changes."""

from __future__ import annotations

import collections
import copy
import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, TypeVar

from torch.utils.data import DataLoader, get_worker_info

from reknit._compat import torch_internals
from reknit._utils.assignment import assigned
from reknit.worker.ring.data.batches import Fetched, Seeder
from reknit.worker.ring.data.loader import Read
from reknit.worker.ring.data.loader_processes import Request, RequestQueue
from reknit.worker.state.attributes.descriptions import is_generator
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.attributes.variables import ScriptVariables
from reknit.worker.state.attributes.watch import Change

from .data_attributes import owners_of

Response = tuple[Fetched, bool]
"""A micro-batch, and whether loading changes a variable, or an attribute in a loader process."""
T = TypeVar("T")


class WatchingSeeder(Seeder):
    """Also notes whether the first load of this process has changed a variable of the script."""

    changes_variables = False

    def load(self, seed: int, load: Callable[[], T]) -> T:
        """See `Seeder.load`."""
        if self.has_loaded:
            return super().load(seed, load)
        owners = {path: owner.value for path, owner in owners_of(self._roots, ()).items()}
        variables = ScriptVariables(owners, self.generators)
        result = super().load(seed, load)
        # A flag usually suppresses a repeated warning.
        self.changes_variables = any(type(each.new) is not bool for each in variables.changes())
        return result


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


@dataclasses.dataclass(kw_only=True)
class Drawn(Request):
    """A drawn micro-batch. Its keys are None if a replay skips it."""

    index: int
    seed: int
    keys: Any


class Prefetcher:
    """Draws as far ahead as a ``DataLoader`` would, but requests only the wanted micro-batches."""

    def __init__(self, demand: Demand) -> None:
        self.queue = RequestQueue(self._choose)
        self._demand = demand
        self._ahead = collections.deque[Drawn]()
        self._urgent: Drawn | None = None

    def open(self, loader: DataLoader[Any], drawn: Iterator[Drawn]) -> Iterator[Drawn]:
        """Start an epoch of a loader whose sampler is `queue`, and return all its micro-batches."""
        self._drawn = drawn
        self._depth = loader.num_workers * (loader.prefetch_factor or 0)
        self._ahead.clear()
        self.queue.open(loader)
        return self._in_order()

    def load(self, request: Drawn) -> Response:
        """Wait for any micro-batch of this epoch."""
        with assigned(self, "_urgent", request):
            response: Response = self.queue.load(request)
        return response

    def _choose(self, turn: int) -> Request | None:
        if not turn:
            self._draw(self._depth)
        urgent = self._urgent
        request = urgent if urgent and not urgent.arguments else self._next_wanted()
        if request:
            request.arguments = request.index, request.seed, request.keys, self._demand.watches
        return request

    def _in_order(self) -> Iterator[Drawn]:
        in_flight = self.queue.in_flight
        while self._draw(self._depth * self._demand.spacing + 1):
            while in_flight and in_flight[0] is None and self._next_wanted():
                self.queue.advance()
            yield self._ahead.popleft()

    def _draw(self, count: int) -> int:
        while len(self._ahead) < count and (request := next(self._drawn, None)):
            self._ahead.append(request)
        return len(self._ahead)

    def _next_wanted(self) -> Drawn | None:
        unsent = (each for each in self._ahead if not each.arguments and each.keys is not None)
        return next((each for each in unsent if self._demand.is_wanted(each.index)), None)


def read_watched(  # noqa: PLR0917 - A request has only positional arguments.
    read: Read,
    seeder: WatchingSeeder,
    roots: Mapping[str, Root],
    index: int,
    seed: int,
    keys: Any,
    watches: bool,
) -> Response:
    """Load the micro-batch with the arguments of a `Drawn`."""
    info = get_worker_info()
    if info is None:
        return read(seed, keys), seeder.changes_variables

    attributes = ChangedAttributes(roots, (), lambda _loss: None) if watches else None
    # A sample may depend on the process that would load it under plain `python`.
    number = index % info.num_workers
    usual = copy.copy(info)
    torch_internals.update_worker_info(usual, id=number, seed=info.seed - info.id + number)
    with torch_internals.worker_info(usual):
        fetched = read(seed, keys)
    return fetched, seeder.changes_variables or bool(attributes and loading_effects(attributes))


def loading_effects(
    attributes: ChangedAttributes, roots: Collection[str] | None = None
) -> list[Change]:
    """Return the changes since the latest poll that a later micro-batch could depend on."""

    def is_effect(value: Any) -> bool:
        # Each micro-batch has its own seeds, and a flag usually suppresses a repeated warning.
        is_opaque = attributes.describer.is_opaque(value)
        return not (is_generator(value) or type(value) is bool or is_opaque)

    changes = attributes.changes("loading", thorough=False, roots=roots)
    return [change for change in changes if is_effect(change.new)]
