"""Selects the parts of an iterator's saved state that still apply to the restarted loop."""

from __future__ import annotations

import dataclasses
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.snapshots.saved import SavedState

from . import skipping
from .accelerate_loaders import NO_RNG_STATE, PrefetchState
from .frames import Frame, OpenLoop
from .loader_iterator import LoaderState, fresh_state, is_first_epoch
from .position_transfer import PositionTransfer
from .resume import LoopResume


@dataclasses.dataclass(frozen=True, slots=True)
class SavedIterator:
    """The saved state of an iterator. All fields are ``None`` for a loop that does not resume."""

    position: Any = None  # The `state_dict()` of an iterable that has one.
    workers: LoaderState | None = None  # The RNG states of a loader's worker processes.
    prefetching: PrefetchState | None = None  # Accelerate's wrapper, which is one batch ahead.


def select_saved_iterator(
    loop: OpenLoop, depth: int, resume: LoopResume, transfer: PositionTransfer
) -> SavedIterator:
    """Return the saved state that is valid where the loop resumes. This is collective.

    The caller must already have converted ``loop.frame`` to the current world size and batch size.
    """
    position = None
    if resume.is_innermost(depth):  # Only the innermost loop saves its iterable's position.
        position = transfer.position_to_load(
            loop, resume.frames[depth], resume.values, resized=resume.saved.resized
        )
    return SavedIterator(
        position=position,
        workers=_saved_workers(loop, depth, resume),
        prefetching=_saved_prefetching(loop, depth, resume),
    )


def _has_different_samples(loop: OpenLoop, saved: SavedState) -> bool:
    return saved.resized or loop.order.has_dataset_length_changed


def has_different_batches(loop: OpenLoop, saved_frame: Frame, saved: SavedState) -> bool:
    """Return whether the batches have changed. Converting the position does not affect this."""
    return (
        _has_different_samples(loop, saved)
        or loop.frame.samples_per_step != saved_frame.samples_per_step
    )


def _saved_prefetching(loop: OpenLoop, depth: int, resume: LoopResume) -> PrefetchState | None:
    state: PrefetchState | None = resume.values["prefetching"][depth]
    if state is not None and _has_different_samples(loop, resume.saved):
        # The prefetched batch is now a different one, so no RNG state is restored for it.
        return PrefetchState(epoch=state["epoch"], before_fetch=NO_RNG_STATE, exhausted=False)
    return state


def _saved_workers(loop: OpenLoop, depth: int, resume: LoopResume) -> LoaderState | None:
    """Return the state from which a loader's workers resume.

    The result is ``None`` if the loader has no workers, or if they must replay the epoch so far.
    """
    loader = loop.iterable
    if not skipping.has_workers(loader):
        return None

    state: LoaderState | None = resume.values["loaders"][depth]
    has_different_workers = state is not None and not _matches_workers(state, loader)
    # If the saved RNG states no longer apply, a replay would not be exact either. Newly seeded
    # workers at least avoid loading the consumed batches.
    if has_different_workers or has_different_batches(loop, resume.frames[depth], resume.saved):
        return fresh_state(loader, loop.frame.started)
    return state


def _matches_workers(state: LoaderState, loader: DataLoader[Any]) -> bool:
    # Only persistent workers can have been seeded in an earlier epoch.
    if not is_first_epoch(state) and not loader.persistent_workers:
        return False
    return len(state["workers"]) == loader.num_workers
