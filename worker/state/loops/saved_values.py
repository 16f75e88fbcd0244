"""The values that the loops save in addition to their frames.

The keys are part of the checkpoint format.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from .accelerate_loaders import PrefetchState
from .data_order import SavedLoop
from .frames import Moment
from .loader_iterator import LoaderState


class SavedIterable(TypedDict):
    """The position that the iterable of the innermost loop saves itself.

    Attributes:
        iterable: Its ``state_dict()``, or ``None`` if a resume has nothing to load.
        iterable_names: The declared items that are the same object, if it saves a position.
        before_fetch: Its ``state_dict()`` before a batch that a framework has fetched ahead.
    """

    iterable: Any
    iterable_names: NotRequired[list[str]]
    before_fetch: NotRequired[Any]


class LoopValues(SavedIterable):
    """The saved values of all open loops. The lists are indexed by depth, outermost first.

    Attributes:
        loaders: The state of each loader that has worker processes.
        prefetching: The state of each loader that Accelerate has prepared.
        orders: The state of each ``DataOrder``.
        idle_loaders: The result of ``WorkerLoaders.drain_and_save_idle_workers``.
        iterations: The start of the current iteration of each enclosing loop.
        siblings: The result of ``LoopStack.sibling_ends``.
        script: The record of ``ScriptChanges``.
        batches: The state of ``BatchWatcher``.
        skips: The state of ``SkippedSteps``.
        buckets: The result of ``BucketOrders.read``.
    """

    loaders: list[LoaderState | None]
    prefetching: list[PrefetchState | None]
    orders: list[SavedLoop]
    idle_loaders: Any
    iterations: list[Moment | None]
    siblings: list[list[Moment | None]]
    script: NotRequired[Any]
    batches: NotRequired[Any]
    skips: NotRequired[Any]
    buckets: NotRequired[dict[str, tuple[str, str]]]
