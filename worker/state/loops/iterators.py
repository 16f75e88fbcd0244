"""Creates the iterator of a ``state.loop()`` call, at its first item or at the saved position.

The *iterable* is the argument of ``state.loop()``, and the *source* is the object from which this
module reads the items. They are the same object, with two exceptions:

* In ``state.loop(accelerator.prepare(loader))``, the iterable is Accelerate's wrapper, and the
  source is the ``DataLoader`` inside it. If rank 0 *dispatches* the batches to all ranks, no inner
  loader yields this rank's batches, so the wrapper remains the source.
* After a change of the global batch size, the source may be a loader over the rest of the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from reknit.worker.state.items import random_state
from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.session import Session
from reknit.worker.state.snapshots.saved import SavedState

from . import accelerate_loaders, skipping
from .frames import Frame, OpenLoop
from .position_transfer import PositionTransfer
from .resume import LoopResume
from .saved_iterator import SavedIterator, has_different_batches, select_saved_iterator
from .source_opener import SourceOpener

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


class LoopIterators:
    """Creates the iterators of loops, and warns about those that may not resume exactly.

    For each loop, call either :meth:`start` or :meth:`resume`, and then :meth:`fetch` for each
    item. The iterators are stored in the ``OpenLoop``. A resume converts the saved position to
    the current world size and batch size, and ``SourceOpener`` then skips the consumed items.

    Args:
        session: The session of this rank.
        transfer: Converts a position that was saved at another world size.
        warn: Called with an iterable and the reason why it may not resume exactly.
        restore_random: Restores the global generators, if a resume is still in progress.
    """

    def __init__(
        self,
        session: Session,
        transfer: PositionTransfer,
        warn: Callable[[object, str], None],
        restore_random: Callable[[RandomState], None],
    ) -> None:
        self._group = session.group
        self._transfer = transfer
        self._warn = warn
        self.opener = SourceOpener(session, warn, restore_random)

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
        self.opener.set_iterators(loop, source, SavedIterator())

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
            # This must precede `select_saved_iterator` and `_comparing_skipped_items`, which read
            # its result from `loop.order.has_dataset_length_changed`.
            _check_lengths_on_all_ranks(loop, resume)

        source = self._convert_position(loop, saved_frame, saved)
        if saved_frame.ended and not isinstance(source, Sequence):
            # A finished loop keeps its empty iterator. A sequence is opened again, because the user
            # may have extended the run, for example from `range(10)` to `range(20)`.
            return source

        saved_iterator = select_saved_iterator(loop, depth, resume, self._transfer)
        with _comparing_skipped_items(loop, resume) if checks_data else nullcontext():
            self.opener.set_iterators(loop, source, saved_iterator)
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
