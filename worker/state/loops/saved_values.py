"""The values that the loops save in addition to their frames.

The keys are part of the checkpoint format.
"""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict

from reknit.worker.state.batch_watcher import SavedBatches

from .accelerate_loaders import PrefetchState
from .data_order import SavedLoop
from .frames import Moment
from .loader_iterator import LoaderState
from .skipped_steps import SavedSkips


class SavedIterable(TypedDict):
    """The position that the iterable of the innermost loop saves itself.

    The script defines the ``state_dict()`` of its iterable, so a position can have any type.

    Attributes:
        iterable: Its ``state_dict()``, or ``None`` if a resume has nothing to load.
        iterable_names: The declared items that are the same object. The key is absent if the
            iterable saves no position.
        before_fetch: Its ``state_dict()`` before a batch that a framework has fetched ahead. The
            key is absent if the iterable saves no position, or if a resize between epochs omits it.
    """

    iterable: Any
    iterable_names: NotRequired[list[str]]
    before_fetch: NotRequired[Any]


class LoopValues(SavedIterable):
    """The saved values of all open loops. The lists are indexed by depth, outermost first.

    ``PositionCapture`` always writes the four optional keys below. They can be absent only from a
    checkpoint that an earlier version of reknit wrote.

    Attributes:
        loaders: The state of each loader that has worker processes.
        prefetching: The state of each loader that Accelerate has prepared.
        orders: The state of each ``DataOrder``.
        idle_loaders: The result of ``WorkerLoaders.drain_and_save_idle_workers``.
        iterations: The start of the current iteration of each enclosing loop.
        siblings: The result of ``LoopStack.sibling_ends``.
        script: The encoded record of ``ScriptChanges``, or ``None`` on a rank that keeps none.
        batches: The state of ``BatchWatcher``.
        skips: The state of ``SkippedSteps``.
        buckets: The result of ``BucketOrders.read``.
    """

    loaders: list[LoaderState | None]
    prefetching: list[PrefetchState | None]
    orders: list[SavedLoop]
    idle_loaders: dict[str, LoaderState]
    iterations: list[Moment | None]
    siblings: list[list[Moment | None]]
    script: NotRequired[bytes | None]
    batches: NotRequired[SavedBatches]
    skips: NotRequired[SavedSkips]
    buckets: NotRequired[dict[str, tuple[str, str]]]
