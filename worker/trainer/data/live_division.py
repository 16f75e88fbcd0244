"""Lets a worker load only its own micro-batches, for as long as loading changes no attribute."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Literal

from reknit.worker.ring.data.batches import Fetched
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.watch import Change
from reknit.worker.state.tensors import content_digest

from .data_attributes import Moment
from .live_loads import Demand, loading_effects
from .live_sources import Item

Loading = Literal["untested", "divided", "whole"]
"""Unless it is divided, every worker loads all micro-batches in order. A run's first step tests."""


@dataclasses.dataclass
class MicroBatch:
    """A micro-batch that was drawn, and that may have been loaded."""

    item: Item
    index: int
    done: int  # The steps of the epoch that were complete when it was drawn.
    moment: Moment | None
    fetched: Fetched | None = None
    content_digest: int = 0


class MicroBatchLoads:
    """Loads each micro-batch at the same point as plain ``python``, or later, or never.

    Args:
        is_wanted: Whether this worker will probably need the micro-batch with an index.
        returned_to: A context for a late load.

    Attributes:
        digests_all: Whether to hash the content even if the loading is divided.
        spacing: See `Demand`.
    """

    def __init__(
        self,
        demand: Demand,
        is_wanted: Callable[[int], bool],
        returned_to: Callable[[MicroBatch], AbstractContextManager[None]],
    ) -> None:
        self.mode: Loading = "untested"
        self.digests_all = False
        self.spacing = 1
        self._demand = demand
        self._returned_to = returned_to
        self._attributes: ChangedAttributes | None = None
        self._roots: list[str] = []
        self._has_effects = False
        self._latest: list[MicroBatch] = []  # What the latest step has drawn, if it was divided.
        demand.is_wanted = lambda index: self.mode != "divided" or is_wanted(index)
        demand.watches = True

    def watch(self, attributes: ChangedAttributes, roots: list[str]) -> None:
        """Name the attributes that loading could change. Without them, it is never divided."""
        self._attributes, self._roots = attributes, roots

    def add(self, batch: MicroBatch, *, is_first: bool, is_replayed: bool) -> None:
        """Receive the next micro-batch of a step, and load it if it is wanted."""
        is_divided = self.mode == "divided"
        self._demand.watches = self.mode == "untested"
        self._demand.spacing = self.spacing if is_divided else 1
        if is_first:
            self._latest = []
        if is_divided and not is_replayed:
            self._latest.append(batch)
            # Only collation shows whether the workers agree on a sample that cannot be hashed.
            self._has_effects |= bool(batch.item.load) and not batch.item.keys_digest

        if self.mode == "whole" or is_replayed:
            if self._demand.is_wanted(batch.index):
                self._load(batch)
        elif not is_divided:
            self._load_watched(batch)
        elif self._demand.is_wanted(batch.index):
            self._try(batch)

    def end_test(self, *, has_failed: bool) -> None:
        """Divide the later steps, unless loading has had effects."""
        is_independent = self._attributes and not (has_failed or self._has_effects)
        self.mode = "divided" if is_independent else "whole"
        self._has_effects = False

    def try_load(self, batch: MicroBatch) -> Fetched | None:
        """Like `get`, but return None if loading has turned out to have effects."""
        if batch.fetched is None and self.mode == "divided":
            with self._returned_to(batch):
                self._try(batch)
        return None if self._has_effects else self.get(batch)

    def get(self, batch: MicroBatch) -> Fetched:
        """Return a micro-batch, with the content that it would have had when it was drawn."""
        if batch.fetched is not None:
            return batch.fetched
        with self._returned_to(batch):
            return self._load(batch)

    def load_in_order(self) -> None:
        """Stop dividing, and load what the latest step has drawn again, now with its effects."""
        self.mode = "whole"
        self._has_effects = False
        for batch in self._latest:
            self._load(batch)
        self._latest = []

    def _try(self, batch: MicroBatch) -> None:
        if not self._has_effects and (effects := self._load_watched(batch)):
            assert self._attributes is not None
            self._attributes.undo(effects)

    def _load_watched(self, batch: MicroBatch) -> list[Change]:
        if self._attributes is None:
            self._load(batch)
            return []
        self._attributes.poll("loading", roots=self._roots)
        self._load(batch)
        effects = loading_effects(self._attributes, self._roots)
        self._has_effects |= bool(effects)
        return effects

    def _load(self, batch: MicroBatch) -> Fetched:
        fetched, has_effects = batch.item.read()
        self._has_effects |= has_effects and self.mode == "untested"
        batch.fetched = fetched._replace(samples=batch.item.samples)
        if fetched.size and (self.digests_all or self.mode != "divided"):
            batch.content_digest = content_digest.digest(fetched.batch)
        return batch.fetched
