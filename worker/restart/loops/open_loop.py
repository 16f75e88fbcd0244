"""One running ``state.loop()`` call: its position, and the iterator that continues from there."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any, TypedDict

import msgspec

from reknit._utils.errors import UsageError
from reknit._utils.imports import class_if_imported
from reknit.worker.process.script_misuse import advise
from reknit.worker.restart.checks.step_digests import of_value
from reknit.worker.state.items import _compat, random_state
from reknit.worker.state.items.random_state import RandomState
from reknit.worker.state.loaders import (
    END,
    Resizable,
    WrappedLoader,
    check_accelerate_position,
    has_exact_position,
    has_workers,
    index_sampler,
    is_dispatched,
    is_enumeration,
    is_indexed,
    is_plain_indexed_loader,
    is_prepared,
    is_replayed_stream,
    resume_warning,
    saves_position,
    source_of,
    with_sampler,
    without_progress_bar,
)

from .data_order import Context, DataOrder, SavedOrder
from .iterators import (
    AccelerateIterator,
    LoaderIterator,
    LoaderState,
    PrefetchState,
    advance,
    discard,
)

Moment = tuple[bytes, dict[str, Any]]
"""The encoded global generators and ``Items.small_values()`` at one point of the script."""


class Frame(msgspec.Struct):
    """The saved position of a loop.

    A snapshot after the fifth batch of the third epoch has two frames, with ``started`` 3 and 5. A
    resume enters the third epoch again, and continues with its sixth batch.
    """

    ordinal: int
    at_start: RandomState  # Before the iterator was created. A loader draws its seed from these.
    fingerprint: int | None
    samples_per_step: int | None  # The global batch size, if the epoch can be redistributed.
    continues_stream: bool  # The previous loop over the same stream was left early.
    started: int = 0  # The number of iterations, excluding those counted in `samples_before`.
    samples_before: int = 0  # The samples of this epoch that were used at other global batch sizes.
    length: int | None = None  # The value of `started` in the last iteration.
    ended: bool = False  # Only an outermost loop is saved after its end.
    was_left: bool = False  # The script has ended the loop early, so a resume yields nothing.
    at_first_item: RandomState | None = None  # Set if hooks ran after the iterator was created.
    encloses_loops: bool = False
    fetches_ahead: bool = False  # A framework has fetched the latest item, but not trained on it.
    is_estimated: bool = False  # `started` was scaled from another world size.
    # The weights have changed since this many inner loops of the current iteration have started.
    outdated_starts: int = 0

    @property
    def consumed(self) -> int:
        """The number of items that have been used for training."""
        return max(0, self.started - 1) if self.fetches_ahead else self.started

    @property
    def is_inside_epoch(self) -> bool:
        """Whether a resume must continue in the middle of the iterable."""
        return not self.ended and bool(
            self.consumed or self.samples_before or self.continues_stream
        )


class SavedLoop(TypedDict):
    """What a loop saves besides its frame. It may contain tensors."""

    order: SavedOrder
    workers: LoaderState | None
    prefetching: PrefetchState | None
    # An enclosing loop adds the moments of the iteration that a resume repeats.
    iteration_start: Moment | None
    inner_loop_ends: list[Moment | None]


class TransferMethod(enum.Enum):
    """The ways in which a loop continues in the middle of an epoch at another world size."""

    COUNT = "count"  # The number of iterations is kept, as for epochs and steps.
    SAMPLES = "samples"  # The rest of the epoch is redistributed.
    STATE_DICT = "state_dict"  # The iterable loads a position that is valid at any size.
    ESTIMATE = "estimate"  # Each rank skips about the same fraction of its new share.


@dataclasses.dataclass(eq=False)
class OpenLoop:
    """A running loop. ``replay`` and ``resizable`` are the arguments of ``state.loop()``."""

    context: Context
    iterable: Any
    frame: Frame
    order: DataOrder
    wrapped: WrappedLoader | None
    replay: bool
    resizable: Resizable

    iterator: Iterator[Any] = iter(())  # noqa: RUF009  # It stays empty if a finished loader resumes.
    loader_iterator: LoaderIterator | None = None  # `iterator`, or the source of Accelerate's.
    items_fetched: int = 0  # By this process, without the skipped ones.
    peeked: Future[Any] | None = None  # The result of a fetch that the script has yet to receive.
    is_exhausted: bool = False
    resumes_litdata: bool = False  # The iterable is a loader of litdata that has loaded a position.
    before_fetch: Any = None  # The position of a resizable stream before a prefetched item.
    # Without this moment, no snapshot can be taken in an inner loop of the current iteration.
    iteration_start: Moment | None = None
    # An entry for each inner loop of the current iteration, which is `None` until it has ended.
    inner_loop_ends: list[Moment | None] = dataclasses.field(default_factory=list)
    weights_at_inner_loop: int = 0  # Their digest when the latest inner loop started.

    def warn(self, reason: str | None) -> None:
        """Print once why this loop may not resume exactly, if there is a reason."""
        if reason:
            self.context.warn(self.iterable, reason)

    def check_iterable(self) -> None:
        """Reject an iterable with a wrong position, and warn if a resume is inexact or slow."""
        if self.context.session.group.size > 1:
            check_accelerate_position(self.iterable)
        if self.order.is_unordered:
            self.context.session.resume_check.note_unordered_batches()
        if not self.wrapped or self.wrapped.hides_workers:
            self.warn(resume_warning(source_of(self.iterable), replay=self.replay))
        if not self.replay and is_replayed_stream(self.iterable):
            self.context.session.group.report_once(
                "the stream of batches cannot save its position, so a resume must read all "
                'consumed items again; to avoid that, see "Resume a stream without reading it '
                'again" in docs/how-to/state-recipes.md'
            )
        for loader in self.order.wrapped_loaders.values():
            self.warn(resume_warning(loader, replay=True))

    def open(
        self,
        source: Any,
        position: Any = None,
        workers: LoaderState | None = None,
        prefetching: PrefetchState | None = None,
    ) -> None:
        """Create the iterator, advanced past the iterations that have started.

        ``source`` is ``source_of(iterable)``, or a loader over the rest of a redistributed epoch.
        ``position`` is the iterable's own ``state_dict()``.
        """
        count = self.frame.started
        if not is_prepared(self.iterable):
            self.iterator = self._open_source(source, count, position, workers)
            return

        session = self.context.session
        dispatches = is_dispatched(source)
        if dispatches:
            source = source.base_dataloader

        def open_source(skipped: int) -> Iterator[Any]:
            with session.agent.signals.protecting_workers(source):
                if dispatches:
                    return self.order.digest.observe_items(iter(source))
                if skipped:
                    return self._open_source(source, skipped, position, workers)
                # The saved state would move it past the first batch, which a replay needs.
                return self._open_source(source, 0, None, None)

        self.iterator = batches = AccelerateIterator(self.iterable, open_source, prefetching)
        if position is not None or (is_indexed(source) and not dispatches and not self.replay):
            batches.skip(count, self.context.before_prefetch)
        else:
            batches.replay(count, session.group.report, self.context.before_prefetch)

    def _open_source(
        self, source: Any, count: int, position: Any, workers: LoaderState | None
    ) -> Iterator[Any]:
        """Open ``source`` after ``count`` items, in the cheapest way that applies."""
        if position is not None:
            source.load_state_dict(position)
            self.resumes_litdata = isinstance(
                self.iterable, class_if_imported("litdata", "StreamingDataLoader")
            )
            if self.resumes_litdata and not _compat.can_clear_loaded_position(self.iterable):
                self.warn(
                    "this version of litdata has no `restore` flag, so later epochs may start at "
                    "the loaded position; upgrade reknit, or install litdata 0.2.78"
                )
            return iter(source)
        if isinstance(source, range):  # Its fingerprint already determines its order.
            return iter(source[count:])
        if not count and has_exact_position(self.iterable):
            return iter(source)  # A resume skips nothing, so a digest would never be compared.

        digest = self.order.digest
        if is_plain_indexed_loader(source) and not self.replay:
            if not source.num_workers:
                # Advancing the sampler of a copy skips the batches without loading them.
                indices = digest.observe_indices(iter(index_sampler(source)))
                batches = iter(with_sampler(source, indices))
                self._skip(indices, count, loads=False)
                return batches
            tracked = self.context.workers.start_epoch(source, workers, digest.observe_indices)
            if tracked is not None:
                self.loader_iterator = tracked
                self._skip(tracked, count - tracked.position, loads=not workers)
                if workers and tracked.sampler.differs:
                    self.context.warn_inexact(
                        self.iterable,
                        "its sampler yielded other indices after the restart; the prefetched "
                        "batches were restored, but later ones may differ; give the sampler its "
                        "own generator, seeded from the epoch",
                    )
                return tracked
        items = digest.observe_items(iter(source))
        self._skip(items, count, loads=not isinstance(source, list | tuple))
        return items

    def _skip(self, iterator: Iterator[Any], count: int, *, loads: bool) -> None:
        if count and self.frame.at_first_item:
            random_state.restore(self.frame.at_first_item, self.context.device)
        if loads:
            discard(iterator, count, self.context.session.group.report)
        else:
            advance(iterator, count)

    def fetch(self) -> Any:
        """Return the next item, or ``END``."""
        if peeked := self.peeked:
            self.peeked = None
            return peeked.result()
        self.items_fetched += 1
        return self._fetch_and_check() if self.items_fetched in (1, 2) else next(self.iterator, END)

    def next_batch_digest(self) -> int:
        """Load the next batch of a map-style loader early, and return its digest, or else 0.

        A stream is not read, because it may block or lose the batch. If the script continues, as
        after a SIGINT that it handles, :meth:`fetch` delivers the batch or raises its error.
        """
        has_next = self.frame.started < (self.frame.length or 0)
        is_map_style = self.wrapped or is_indexed(without_progress_bar(self.iterable))
        if not (has_next and is_map_style and self.order.has_dataset):
            return 0
        peeked = Future[Any]()
        try:
            peeked.set_result(self.fetch())
        except Exception as error:  # noqa: BLE001 - `fetch` raises it.
            peeked.set_exception(error)
        self.peeked = peeked
        return 0 if peeked.exception() else of_value(peeked.result())

    def _fetch_and_check(self) -> Any:
        """Return one of the first two items, and warn if it draws from a global generator."""
        iterable = self.iterable
        if (
            self.resumes_litdata
            and self.items_fetched == 1
            and self.frame.started
            and iterable.generator is None
        ):
            # It draws the seed of its workers only now, but the saved epoch had already drawn one.
            with random_state.preserved(None):
                return next(self.iterator, END)
        # A wrapper may start its loader, which draws a seed, when the first batch is requested.
        is_wrapped = is_prepared(iterable) or self.order.wrapped_loaders
        is_checked = self.items_fetched == (2 if is_wrapped else 1)
        if (
            not is_checked
            or has_workers(iterable)
            or is_indexed(iterable)
            or has_exact_position(iterable)
        ):
            with self.order.protecting_workers():
                return next(self.iterator, END)
        before = random_state.capture(None)
        item = next(self.iterator, END)
        if random_state.capture(None) != before:  # A replay omits the draws of the steps.
            self.warn(
                "it draws from a global random generator, so replaying it may yield other items; "
                + advise(
                    "pass a DataLoader to state.loop() unwrapped, and give a stream its own "
                    "generator or a state_dict()"
                )
            )
        return item

    def transfer_method(self, frame: Frame) -> TransferMethod | None:
        """Return how the loop would continue from its saved or live frame after a resize."""
        encloses_loops = self.frame.encloses_loops
        if self.resizable is True and not encloses_loops:  # Only the innermost saves a position.
            return TransferMethod.STATE_DICT
        may_reorder = self.wrapped and self.wrapped.may_reorder
        if self.frame.samples_per_step and frame.samples_per_step and not may_reorder:
            return TransferMethod.SAMPLES
        reads_data = self.order.has_dataset or saves_position(self.iterable)
        if not reads_data and (encloses_loops or is_enumeration(self.iterable)):
            return TransferMethod.COUNT
        return TransferMethod.ESTIMATE if self.resizable == "approximate" else None

    def check_global_position(self, position: Any) -> None:
        """Raise ``UsageError`` if a position differs between the ranks. Collective."""
        if not self.context.session.group.are_equal_on_all([of_value(position)]):
            raise UsageError(
                "resizable=True declares that the state_dict() of the "
                f"{type(self.iterable).__name__} is valid at any world size, but it differs "
                "between the ranks",
                hint="return a global position that is equal on all ranks; otherwise, remove "
                "resizable=True to resize only between epochs, or pass "
                'resizable="approximate" to accept repeated or missed samples',
            )

    def state_dict(self, *, is_innermost: bool) -> SavedLoop:
        """Return the state for a snapshot."""
        workers = self.loader_iterator
        batches = self.iterator
        return SavedLoop(
            order=self.order.state_dict(self.frame.started, ended=self.frame.ended),
            workers=None if workers is None or self.frame.ended else workers.state_dict(),
            prefetching=batches.state_dict() if isinstance(batches, AccelerateIterator) else None,
            iteration_start=None if is_innermost else self.iteration_start,
            inner_loop_ends=[] if is_innermost else self.inner_loop_ends,
        )

    def close(self) -> None:
        """Release the iterable. Call this once."""
        if isinstance(self.iterator, AccelerateIterator):
            self.iterator.release()
        # litdata starts every epoch at a loaded position until an iterator is read past its end,
        # which neither Lightning nor a loop with `break` does.
        if self.resumes_litdata:
            _compat.clear_loaded_position(self.iterable)
