"""Opens the source of a loop, and skips its consumed items as cheaply as possible.

The *source* is the object that yields the items. It is usually the argument of ``state.loop()``.
For a loader that Accelerate has prepared, it is the ``DataLoader`` inside the wrapper, unless
rank 0 *dispatches* the batches to all ranks.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.session import Session

from . import accelerate_loaders, skipping
from .accelerate_loaders import AccelerateIterator
from .frames import OpenLoop
from .loader_iterator import LoaderIterator, LoaderState
from .resume import LoopResume
from .saved_iterator import SavedIterator
from .worker_loaders import WorkerLoaders

_SAMPLER_DIFFERS = (
    "its sampler yielded other indices after the restart; the prefetched batches were restored, "
    "but later ones may differ; give the sampler its own generator, seeded from the epoch"
)


class SourceOpener:
    """Creates iterators that continue after a number of items, which is 0 for a new loop.

    It uses the first applicable strategy:

    1. An iterable that has saved its position, such as a ``StatefulDataLoader``, loads it.
    2. With ``replay=True``, the consumed items are loaded and discarded.
    3. A ``DataLoader`` with saved worker states restores them, and reloads only a few batches.
    4. A sequence or a sampler skips the consumed indices without loading any data.
    5. Any other iterable, such as a generator, is replayed as in the second case.

    Accelerate's wrapper skips only if its source has saved its position, or is indexed and neither
    dispatched nor replayed. Otherwise, the source starts at its first item, and the consumed
    batches are replayed through the wrapper.

    Args:
        session: The session of this rank.
        warn: Called with an iterable and the reason why it may not resume exactly.
        restore_random: Restores the global generators, if a resume is still in progress.
    """

    def __init__(
        self,
        session: Session,
        warn: Callable[[object, str], None],
        restore_random: Callable[[RandomState], None],
    ) -> None:
        self._session = session
        self._group = session.group
        self._warn = warn
        self._restore_random = restore_random
        self._worker_loaders = WorkerLoaders({}, warn)

    def restore_idle_workers(self, resume: LoopResume) -> None:
        """Keep the saved states of persistent workers until a loop uses their loader.

        Call this before the first loop of a resume. After a resize, the workers load different
        samples, so their states are dropped.
        """
        idle = {} if resume.saved.resized else resume.values["idle_loaders"]
        self._worker_loaders = WorkerLoaders(idle, self._warn)

    def drain_and_save_idle_workers(self, active: Collection[object]) -> dict[str, LoaderState]:
        """Wait for persistent workers that no ``active`` iterator uses, and return their states."""
        return self._worker_loaders.drain_and_save_idle_workers(active)

    def set_iterators(self, loop: OpenLoop, source: Any, saved_iterator: SavedIterator) -> None:
        """Assign the iterators of ``loop``, advanced past the iterations that have started."""
        count = loop.frame.started
        if accelerate_loaders.is_prepared(loop.iterable):
            self._set_accelerate_iterators(loop, source, saved_iterator, count)
        else:
            loop.iterator, loop.loader_iterator = self._open_source(
                loop, source, saved_iterator, count
            )

    def _set_accelerate_iterators(
        self, loop: OpenLoop, source: Any, saved_iterator: SavedIterator, count: int
    ) -> None:
        """Iterate through Accelerate's wrapper, but supply the iterator from which it reads.

        The wrapper must run, because it moves each batch to the device and detects the last one.
        It opens its source lazily, so ``loop.loader_iterator`` is ``None`` until its first fetch.
        """
        is_dispatched = accelerate_loaders.is_dispatched(loop.iterable)
        # `AccelerateIterator` replaces this attribute while it calls `open_source`.
        inner_loader = loop.iterable.base_dataloader

        def open_source(skipped: int) -> Iterator[Any]:
            if is_dispatched:
                return self._open_dispatched(loop, inner_loader)
            # A source that skips nothing must yield its first batch, for example for a replay.
            # The saved state would move it past that batch.
            state = saved_iterator if skipped else SavedIterator()
            with self._session.protecting_workers(source):
                iterator, loop.loader_iterator = self._open_source(loop, source, state, skipped)
            return iterator

        loop.accelerate_iterator = AccelerateIterator(
            loop.iterable, open_source, saved_iterator.prefetching
        )
        can_skip = not is_dispatched and not loop.replay and skipping.is_indexed(source)
        if can_skip or saved_iterator.position is not None:
            loop.accelerate_iterator.skip(count)
        else:
            loop.accelerate_iterator.replay(count, self._group.report)
        loop.iterator = loop.accelerate_iterator

    def _open_dispatched(self, loop: OpenLoop, inner_loader: Any) -> Iterator[Any]:
        """Start the loader from which rank 0 reads the batches of all ranks."""
        with self._session.protecting_workers(inner_loader):
            return loop.order.digest.observe_items(iter(inner_loader))

    def _open_source(
        self, loop: OpenLoop, source: Any, saved_iterator: SavedIterator, count: int
    ) -> tuple[Iterator[Any], LoaderIterator | None]:
        """Open ``source`` after ``count`` items, with the cheapest strategy that applies.

        Returns:
            The iterator, and the object that saves the states of its workers, if there is one.
        """
        if saved_iterator.position is not None:
            return _open_from_state_dict(source, saved_iterator.position), None
        if loop.replay:
            return self._open_by_loading(loop, source, count, loader_iterator=None), None

        # This is `None` unless the source is a loader whose workers' RNG states can be saved.
        loader_iterator = self._worker_loaders.start_epoch(
            source, saved_iterator.workers, loop.order.digest.observe_indices
        )
        if loader_iterator is not None and saved_iterator.workers is not None:
            iterator = self._open_with_restored_workers(loader_iterator, source, count)
        elif skipping.skips_without_loading(source):
            iterator = self._open_without_loading(loop, source, count)
        else:
            iterator = self._open_by_loading(loop, source, count, loader_iterator)
        return iterator, loader_iterator

    def _open_with_restored_workers(
        self, loader_iterator: LoaderIterator, source: object, count: int
    ) -> Iterator[Any]:
        """Load only the few batches that followed the saved states of the workers."""
        skipping.advance(loader_iterator, count - loader_iterator.position)
        if loader_iterator.sampler_differs:
            self._warn(source, _SAMPLER_DIFFERS)
        return loader_iterator

    def _open_without_loading(self, loop: OpenLoop, source: Any, count: int) -> Iterator[Any]:
        """Advance only the sampler or the sequence."""
        digest = loop.order.digest
        observe = digest.observe_indices if isinstance(source, DataLoader) else digest.observe_items
        before_first_item = functools.partial(self._restore_first_item_rng, loop)
        return skipping.start_at(source, count, before_first_item, observe)

    def _open_by_loading(
        self, loop: OpenLoop, source: Any, count: int, loader_iterator: LoaderIterator | None
    ) -> Iterator[Any]:
        """Load and discard the consumed items, from ``loader_iterator`` if there is one."""
        if not count and skipping.saves_position(loop.iterable):
            # A later resume loads the position that the iterable has saved for its source, so
            # the items' digests would never be compared.
            return iter(source)

        iterator: Iterator[Any] | None = loader_iterator
        if iterator is None:
            iterator = loop.order.digest.observe_items(iter(source))
        self._restore_first_item_rng(loop)
        skipping.discard(iterator, count, self._group.report)
        return iterator

    def _restore_first_item_rng(self, loop: OpenLoop) -> None:
        """Reproduce the draws of any hooks that ran between ``iter()`` and the first item."""
        if loop.frame.at_first_item is not None:
            self._restore_random(loop.frame.at_first_item)


def _open_from_state_dict(source: Any, state_dict: Any) -> Iterator[Any]:
    source.load_state_dict(state_dict)
    return iter(source)
