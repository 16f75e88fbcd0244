"""Creates the iterator of a ``state.loop()`` call, at its first item or at the saved position.

The *iterable* is the argument of ``state.loop()``, and the *source* is the object from which this
module reads the items. They are the same object, with two exceptions:

* In ``state.loop(accelerator.prepare(loader))``, the iterable is Accelerate's wrapper, and the
  source is the ``DataLoader`` inside it. If rank 0 *dispatches* the batches to all ranks, no inner
  loader yields this rank's batches, so the wrapper remains the source.
* After a change of the global batch size, the source may be a loader over the rest of the epoch.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.coordinator import Coordinator
from reknit.worker.state.declared import random_state
from reknit.worker.state.declared.random_state import RandomState
from reknit.worker.state.saved import SavedState

from . import accelerate_loaders, skipping
from .accelerate_loaders import AccelerateIterator
from .frames import Frame, OpenLoop
from .loader_iterator import LoaderIterator, LoaderState
from .position_transfer import PositionTransfer
from .resume import LoopResume
from .saved_iterator import SavedIterator, has_different_batches, select_saved_iterator
from .worker_loaders import WorkerLoaders

END = object()
"""Takes the place of an item when an iterator is exhausted."""

_DRAWS_GLOBALLY = (
    "it draws from a global random generator, so replaying it may yield other items; pass a "
    "DataLoader to state.loop() unwrapped, and give a stream its own generator or a state_dict()"
)
_REPLAYED_STREAM = (
    "a stream that was passed to state.loop() cannot save its position, so a resume must read all "
    'consumed items again; to avoid that, see "Resume a stream without reading it again" in '
    "docs/how-to/state-recipes.md"
)
_SAMPLER_DIFFERS = (
    "its sampler yielded other indices after the restart; the prefetched batches were restored, "
    "but later ones may differ; give the sampler its own generator, seeded from the epoch"
)


class LoopIterators:
    """Creates the iterators of loops, and skips their consumed items as cheaply as possible.

    For each loop, call either :meth:`start` or :meth:`resume`, and then :meth:`fetch` for each
    item. The iterators are stored in the ``OpenLoop``. A resume uses the first applicable strategy:

    1. An iterable that has saved its position, such as a ``StatefulDataLoader``, loads it.
    2. With ``replay=True``, the consumed items are loaded and discarded.
    3. A ``DataLoader`` with saved worker states restores them, and reloads only a few batches.
    4. A sequence or a sampler skips the consumed indices without loading any data.
    5. Any other iterable, such as a generator, is replayed as in the second case.

    Args:
        coordinator: The coordinator of this rank.
        transfer: Converts a position that was saved at another world size.
        warn: Called with an iterable and the reason why it may not resume exactly.
        restore_random: Restores the global generators, if a resume is still in progress.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        transfer: PositionTransfer,
        warn: Callable[[object, str], None],
        restore_random: Callable[[RandomState], None],
    ) -> None:
        self._coordinator = coordinator
        self._group = coordinator.group
        self._transfer = transfer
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

    def check_iterable(self, loop: OpenLoop) -> None:
        """Warn if the iterable of a loop would resume inexactly or slowly."""
        if loop.wrapped is None or loop.wrapped.hides_workers:
            source = accelerate_loaders.source(loop.iterable)
            if reason := skipping.resume_warning(source, replay=loop.replay):
                self._warn(loop.iterable, reason)
        if not loop.replay and skipping.is_replayed_stream(loop.iterable):
            self._group.report_once(_REPLAYED_STREAM)
        for loader in loop.order.wrapped_loaders.values():
            if reason := skipping.resume_warning(loader, replay=True):
                self._warn(loop.iterable, reason)

    def start(self, loop: OpenLoop) -> None:
        """Give a loop an iterator that starts at the first item."""
        source = accelerate_loaders.source(loop.iterable)
        self._set_iterators(loop, source, SavedIterator())

    def resume(self, loop: OpenLoop, depth: int, resume: LoopResume) -> object:
        """Give a loop an iterator that continues at the saved position.

        This is collective. The global generators and the samplers must already be in the states
        with which the saved loop started. If the loop cannot continue at the current world size,
        the ranks request a restart at the saved size, and this call does not return.

        Args:
            loop: The new loop. Its frame is moved to the saved position.
            depth: The number of loops that enclose it.
            resume: The saved state of all loops.

        Returns:
            The source of the items. If the epoch was redistributed, it is a shorter loader.
        """
        saved = resume.saved
        saved_frame = resume.frames[depth]
        is_innermost = resume.is_innermost(depth)
        loop.frame.continue_from(saved_frame, is_innermost=is_innermost)
        self._transfer.restrict_size_if_untransferable(loop, saved_frame, saved)

        checks_data = is_innermost and not saved_frame.ended
        if checks_data:
            # This sets `loop.order.has_dataset_length_changed`, which decides below what can be
            # restored.
            _check_lengths_on_all_ranks(loop, resume)

        source = self._convert_position(loop, saved_frame, saved)
        if saved_frame.ended and not isinstance(source, Sequence):
            # A finished loop keeps its empty iterator. A sequence is opened again, because the user
            # may have extended the run, for example from `range(10)` to `range(20)`.
            return source

        saved_iterator = select_saved_iterator(loop, depth, resume, self._transfer)
        with _comparing_skipped_items(loop, resume) if checks_data else nullcontext():
            self._set_iterators(loop, source, saved_iterator)
        return source

    def fetch(self, loop: OpenLoop) -> Any:
        """Return the next item of a loop, or ``END``.

        For one of the first items, warn if producing it draws from a global generator.
        """
        loop.items_fetched += 1
        # A wrapper may start its loader, which draws the seed of its workers, when the first batch
        # is requested.
        is_wrapped = loop.accelerate_iterator is not None or bool(loop.order.wrapped_loaders)
        if is_wrapped and loop.items_fetched == 1:
            with loop.order.protecting_workers():
                return next(loop.iterator, END)

        item_to_check = 2 if is_wrapped else 1
        if loop.items_fetched == item_to_check and _is_replayed_in_this_process(loop.iterable):
            return self._fetch_and_check_rng(loop)
        return next(loop.iterator, END)

    def _fetch_and_check_rng(self, loop: OpenLoop) -> Any:
        """Return the next item, and warn if producing it draws from a global generator.

        A replay omits the draws of the training steps, so such an iterable may yield other items.
        """
        before = random_state.capture(device=None)
        item = next(loop.iterator, END)
        if random_state.capture(device=None) != before:
            self._warn(loop.iterable, _DRAWS_GLOBALLY)
        return item

    def _convert_position(self, loop: OpenLoop, saved_frame: Frame, saved: SavedState) -> Any:
        """Adapt ``loop.frame`` to the current world size and batch size, and return the source."""
        source = accelerate_loaders.source(loop.iterable)
        if loop.frame.is_redistributable and saved_frame.is_redistributable:
            return self._redistribute(loop, source, saved_frame, saved)
        if saved.resized:
            self._transfer.convert(loop, saved_frame, saved)
        return source

    def _redistribute(
        self, loop: OpenLoop, source: Any, saved_frame: Frame, saved: SavedState
    ) -> Any:
        """Convert the position to the current global batch size, and return the loader to use."""
        frame = loop.frame
        frame.convert_to_samples(saved_frame, resized=saved.resized)
        if not frame.samples_before:
            return source

        if saved.resized and not saved_frame.ended:
            self._transfer.restrict_size_if_inside_batch(loop, saved)
        # A stream has no indices to divide, so it skips whole batches of the new size.
        if not skipping.is_indexed(source):
            frame.convert_to_batches()
            return source
        if accelerate_loaders.is_prepared(loop.iterable):
            return accelerate_loaders.rest_of_epoch(source, frame.samples_before)
        return skipping.rest_of_epoch(source, frame.samples_before)

    def _set_iterators(self, loop: OpenLoop, source: Any, saved_iterator: SavedIterator) -> None:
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
            with self._coordinator.protecting_workers(source):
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
        with self._coordinator.protecting_workers(inner_loader):
            return loop.order.digest.observe_items(iter(inner_loader))

    def _open_source(
        self, loop: OpenLoop, source: Any, saved_iterator: SavedIterator, count: int
    ) -> tuple[Iterator[Any], LoaderIterator | None]:
        """Open ``source`` after ``count`` items, with the cheapest strategy that applies.

        Returns:
            The iterator, and the object that saves the states of its workers, if there is one.
        """
        if saved_iterator.position is not None:
            return _open_at_own_position(source, saved_iterator.position), None
        if loop.replay:
            return self._open_by_loading(loop, source, count, batches=None), None

        # This is `None` unless the source is a loader whose workers' RNG states can be saved.
        batches = self._worker_loaders.start_epoch(
            source, saved_iterator.workers, loop.order.digest.observe_indices
        )
        if batches is not None and saved_iterator.workers is not None:
            iterator = self._open_with_restored_workers(batches, source, count)
        elif skipping.skips_without_loading(source):
            iterator = self._open_without_loading(loop, source, count)
        else:
            iterator = self._open_by_loading(loop, source, count, batches)
        return iterator, batches

    def _open_with_restored_workers(
        self, batches: LoaderIterator, source: object, count: int
    ) -> Iterator[Any]:
        """Load only the few batches that followed the saved states of the workers."""
        skipping.advance(batches, count - batches.position)
        if batches.sampler_differs:
            self._warn(source, _SAMPLER_DIFFERS)
        return batches

    def _open_without_loading(self, loop: OpenLoop, source: Any, count: int) -> Iterator[Any]:
        """Advance only the sampler or the sequence."""
        digest = loop.order.digest
        observe = digest.observe_indices if isinstance(source, DataLoader) else digest.observe_items
        before_first_item = functools.partial(self._restore_first_item_rng, loop)
        return skipping.start_at(source, count, before_first_item, observe)

    def _open_by_loading(
        self, loop: OpenLoop, source: Any, count: int, batches: LoaderIterator | None
    ) -> Iterator[Any]:
        """Load and discard the consumed items, from ``batches`` if that is already open."""
        if not count and skipping.saves_position(loop.iterable):
            # A later resume loads the position that the iterable has saved for its source, so
            # the items' digests would never be compared.
            return iter(source)

        iterator: Iterator[Any] | None = batches
        if iterator is None:
            iterator = loop.order.digest.observe_items(iter(source))
        self._restore_first_item_rng(loop)
        skipping.discard(iterator, count, self._group.report)
        return iterator

    def _restore_first_item_rng(self, loop: OpenLoop) -> None:
        """Reproduce the draws of any hooks that ran between ``iter()`` and the first item."""
        if loop.frame.at_first_item is not None:
            self._restore_random(loop.frame.at_first_item)


def _open_at_own_position(source: Any, position: Any) -> Iterator[Any]:
    source.load_state_dict(position)
    return iter(source)


def _is_replayed_in_this_process(iterable: object) -> bool:
    if skipping.has_workers(iterable) or skipping.is_indexed(iterable):
        return False
    return not skipping.saves_position(iterable)


def _check_lengths_on_all_ranks(loop: OpenLoop, resume: LoopResume) -> None:
    """Compare the innermost loop's dataset lengths with the saved ones. This is collective."""
    saved = resume.saved
    order = resume.values["orders"][-1]
    may_be_sharded = saved.resized and not loop.frame.is_redistributable
    loop.order.check_lengths(order, saved.step, may_depend_on_world_size=may_be_sharded)


def _comparing_skipped_items(loop: OpenLoop, resume: LoopResume) -> AbstractContextManager[None]:
    """Return a context that compares the innermost loop's skipped items with the consumed ones."""
    saved_frame = resume.frames[-1]
    if has_different_batches(loop, saved_frame, resume.saved):
        return nullcontext()
    return loop.order.comparing(resume.values["orders"][-1], saved_frame.started)
