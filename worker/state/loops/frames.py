"""The state of a running ``state.loop()`` call, and the part of it that is saved.

Only the training thread uses these records. A *generator* is a random number generator (RNG), and
a *resize* is a restart at a different world size.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

import msgspec

from reknit.worker.state.items.random_state import RandomState

from .accelerate_loaders import AccelerateIterator
from .data_order import DataOrder
from .loader_iterator import LoaderIterator
from .resizability import Resizable
from .wrapped_loaders import WrappedLoader

NOT_REDISTRIBUTABLE = 0
"""The stored ``Frame.samples_per_step`` of a loop whose order may depend on the world size."""

Moment = tuple[bytes, dict[str, Any]]
"""The encoded global RNG state and ``Items.small_values()`` at one point of the script.

It is a plain tuple, because checkpoints store it.
"""


class Frame(msgspec.Struct, kw_only=True):
    """The saved position of one ``state.loop()`` call. Checkpoints store the field names.

    For example, a snapshot after the fifth batch of the third epoch has two frames, with
    ``started=3`` for the epoch loop and ``started=5`` for the batch loop. A resume enters the third
    epoch again, and continues with its sixth batch.

    Only an outermost loop is saved after its end. A frame is in one of four states:

    * Running: neither ``ended`` nor ``was_left`` is set.
    * Finished: only ``ended`` is set. A resume continues if the script has a longer sequence.
    * Left early (:meth:`mark_left_early`): both are set. A resume yields no further item.
    * Resuming after it was left early: only ``was_left`` is set, until the loop ends again.

    A resume creates a new frame for the current iterable, and moves it to the saved position:

    1. :meth:`continue_from` copies the position.
    2. If both frames are redistributable, :meth:`convert_to_samples` adapts it to the current
       global batch size. The epoch has then used ``samples_before + started * samples_per_step``
       samples.
    3. If the iterable cannot start at an arbitrary sample, :meth:`convert_to_batches` rounds that
       position down.

    A new field needs a default, so that older checkpoints still load. If it records the loop's
    history instead of describing the current iterable, step 1 or 2 must copy it.
    """

    # The number of loops that started before this one in the same iteration of the enclosing loop.
    ordinal: int
    # The generators before the iterator was created. A shuffling loader draws its seed from them.
    at_start: RandomState
    # A digest of the iterable, with which a resume detects that a list or a range has changed.
    fingerprint: int
    # The number of iterations that have started, excluding those counted in `samples_before`.
    started: int = 0
    # The global batch size, if the order of the samples is the same at every world size.
    samples_per_step: int = NOT_REDISTRIBUTABLE
    # Samples of this epoch that were used at other world sizes or batch sizes.
    samples_before: int = 0
    # The state was saved after the loop.
    ended: bool = False
    # The script has ended the loop early, so its remaining items must not be used.
    was_left: bool = False
    # The generators before the first item, if other code ran after the iterator was created.
    at_first_item: RandomState | None = None
    # The value of `started` in the last iteration, or `None` if the iterable has no length or is
    # not open yet.
    length: int | None = None
    # The body of the loop has called `state.loop()` at least once.
    encloses_loops: bool = False
    # A framework has fetched the latest item, but has not trained on it yet.
    fetches_ahead: bool = False
    # The previous loop over the same stream was left early.
    continues_stream: bool = False
    # `started` is an estimate, which `PositionTransfer` has scaled from a different world size.
    is_estimated: bool = msgspec.field(default=False, name="is_converted")

    @property
    def consumed(self) -> int:
        """The number of items that have been used for training."""
        if self.fetches_ahead:
            return max(0, self.started - 1)
        return self.started

    @property
    def is_inside_epoch(self) -> bool:
        """Whether a resume must continue in the middle of the iterable."""
        if self.ended:
            return False
        return self.consumed > 0 or self.samples_before > 0 or self.continues_stream

    @property
    def is_redistributable(self) -> bool:
        """Whether the rest of an epoch can be divided among another number of ranks."""
        return self.samples_per_step != NOT_REDISTRIBUTABLE

    def has_batch_size_of(self, other: Frame) -> bool:
        """Return whether both loops are known to have the same global batch size."""
        return self.is_redistributable and self.samples_per_step == other.samples_per_step

    def mark_left_early(self) -> None:
        """End the loop before its iterable is exhausted, as ``break`` does."""
        self.ended = True
        self.was_left = True

    def continue_from(self, saved: Frame, *, is_innermost: bool) -> None:
        """Adopt a saved position. An enclosing loop starts its saved iteration again.

        ``ended`` is not copied, because the resumed loop is running until it reaches its end again.
        :meth:`convert_to_samples` copies ``samples_before``.
        """
        self.started = saved.started
        self.at_first_item = saved.at_first_item
        self.was_left = saved.was_left
        self.encloses_loops = saved.encloses_loops
        self.continues_stream = saved.continues_stream
        self.is_estimated = saved.is_estimated
        if not is_innermost:
            self.started -= 1
            self.encloses_loops = True

    def convert_to_samples(self, saved: Frame, *, resized: bool) -> None:
        """After :meth:`continue_from`, convert the iterations to samples if the batches differ.

        For example, 10 iterations at a saved global batch size of 32 become ``samples_before=320``
        and ``started=0``. The loop then counts the batches of the rest of the epoch.
        """
        self.samples_before = saved.samples_before
        if resized or self.samples_per_step != saved.samples_per_step:
            self.samples_before += self.started * saved.samples_per_step
            self.started = 0

    def convert_to_batches(self) -> None:
        """Convert ``samples_before`` to whole batches of the current size.

        At a global batch size of 48, 320 samples become ``started=6``, so 32 samples are repeated.

        ``started`` must be 0. A stream is always saved in whole batches, so it has
        ``samples_before`` only after :meth:`convert_to_samples` has reset ``started``.
        """
        assert self.is_redistributable
        self.started = self.samples_before // self.samples_per_step
        self.samples_before = 0


class LoopPosition(msgspec.Struct, frozen=True):
    """The saved position of all open loops, outermost first, with the global RNG state."""

    frames: list[Frame]
    random: RandomState
    # Whether DTensor has already synchronized the generators of the ranks.
    has_rng_tracker: bool = False


@dataclasses.dataclass(slots=True, eq=False)
class OpenLoop:
    """The in-process state of a running ``state.loop()`` call.

    ``Loops.enter`` creates the record. Each group of fields below names the class that writes it.
    Instances compare by identity, so that two loops over the same iterable remain distinct.
    """

    # Set by `Loops.enter`, and never reassigned:
    iterable: Any
    frame: Frame
    order: DataOrder
    # Whether a resume must load the consumed batches again.
    replay: bool
    # The script's argument: False, True (`has_global_position`) or "approximate"
    # (`accepts_estimate`).
    resizable: Resizable = False
    # The loader inside a wrapper such as `tqdm(loader)`, if it can be redistributed.
    wrapped: WrappedLoader | None = None

    # Written by `LoopIterators` and its `SourceOpener`:
    # Yields the items. It is empty until the loop is opened, and if a finished loader resumes.
    iterator: Iterator[Any] = dataclasses.field(default_factory=lambda: iter(()))
    # The same object as `iterator`, if Accelerate has prepared the loader.
    accelerate_iterator: AccelerateIterator | None = None
    # Saves the generators of a loader's worker processes, if that is possible. It is either
    # `iterator` itself or the source from which `accelerate_iterator` reads.
    loader_iterator: LoaderIterator | None = None
    # The number of items that this process has requested. It excludes those that a resume skips.
    items_fetched: int = 0

    # Written by `IterableSaver`:
    # The iterable's `state_dict()` before the latest item, if `frame.fetches_ahead` and
    # `has_global_position` are both true.
    before_fetch: Any = None

    # Written by `Loops` and its `LoopStack` as the loop advances:
    # Whether the iterator has raised `StopIteration`. Unlike `frame.ended`, this is not saved.
    is_exhausted: bool = False
    # The moment before the body of the current iteration. It is `None` if no inner loop was
    # expected, and then no snapshot can be taken in an inner loop of this iteration.
    iteration_start: Moment | None = None
    # The moment at which each inner loop of the current iteration ended, or `None` if it has not.
    inner_loop_ends: list[Moment | None] = dataclasses.field(default_factory=list)

    @property
    def has_global_position(self) -> bool:
        """Whether the script has declared the iterable's ``state_dict()`` valid at any size."""
        return self.resizable is True

    @property
    def accepts_estimate(self) -> bool:
        """Whether the script accepts that a resize repeats or omits samples."""
        return self.resizable == "approximate"

    @property
    def total(self) -> int | None:
        """The number of iterations, if it is known."""
        return self.frame.length

    @property
    def remaining(self) -> int | None:
        """The number of iterations that have not started, if the length is known."""
        return None if self.total is None else self.total - self.frame.started

    @property
    def iteration_has_inner_loop(self) -> bool:
        """Whether the current iteration has reached an inner loop, and is therefore not a step."""
        return bool(self.inner_loop_ends)

    @property
    def is_last_iteration(self) -> bool:
        """Whether the current iteration is known to be the last one."""
        return self.total == self.frame.started

    @property
    def active_loader_iterator(self) -> LoaderIterator | None:
        """The ``loader_iterator`` until the loop has ended. Its workers are idle after that."""
        return None if self.frame.ended else self.loader_iterator

    def release_source(self) -> None:
        """Let the workers of a prepared loader exit. Call this once, after leaving the loop."""
        if self.accelerate_iterator is not None:
            self.accelerate_iterator.release()
