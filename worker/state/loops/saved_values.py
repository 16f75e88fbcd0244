"""The data that the open ``state.loop()`` calls save in addition to their iteration counts.

``PositionCapture`` writes it into each snapshot, and ``LoopResume`` reads it after a restart. The
keys are part of the checkpoint format. Never rename one, and declare a new one as ``NotRequired``.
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

    A ``Moment`` is the RNG state and the scalar items at one point of the script. It is ``None``
    if it was not recorded, and a resume then restores nothing at that point.

    Attributes:
        loaders: The state of the worker processes of each loop's loader, or ``None`` if the loop
            tracks no workers.
        prefetching: The state of each loader that Accelerate has prepared, or else ``None``.
        orders: The state of the samplers and generators that order each loop's data.
        idle_loaders: The state of the persistent workers that no open loop uses. A key consists of
            a loader's dataset type, dataset length, batch size and worker count.
        iterations: The start of each loop's current iteration. The innermost loop has no entry.
        siblings: ``siblings[depth][n]`` is the end of the n-th loop that has already finished at
            that depth, within the current iteration of the enclosing loop. ``siblings[0]`` is
            empty.
        script: An encoded description of the script's sources and optimizers, or ``None`` on a
            rank that keeps none. A resume compares it to report what the user has changed.
        batches: The usual size of an optimizer step, with which a resume notices that a resize has
            changed the batch size or the gradient accumulation.
        skips: The value of ``--skip-steps``, and which loops are known to iterate over steps.
        buckets: The configuration and the encoded order of DDP's gradient buckets, by model path.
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
