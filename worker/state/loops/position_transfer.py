"""Converts the saved position of a loop's iterable after a change of the world size.

A *stream* is an iterable whose items cannot be accessed by index. A *global position* is a
``state_dict()`` that is equal on all ranks and valid at any world size. Each loop has a
``TransferMethod``, which determines how it continues after a resize in the middle of an epoch::

    Typical loop                       Method       Effect
    range(epochs)                      COUNT        The number of iterations is kept.
    loader with a DistributedSampler   SAMPLES      The remaining samples are redistributed.
    stream, resizable=True             STATE_DICT   The stream loads its global position.
    stream, resizable="approximate"    ESTIMATE     Each rank skips the same fraction of its share.
    stream                             NONE         The resize must wait until the epoch ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from torch import nn

from reknit._utils.errors import UsageError
from reknit.worker.state import resizing
from reknit.worker.state.schedule import ResizeWindow

from . import resizability, skipping
from .iterable_saver import check_equal_on_all_ranks
from .resizability import TransferMethod
from .saved_values import SavedIterable

if TYPE_CHECKING:
    from reknit.worker.state.session import Session
    from reknit.worker.state.snapshots.saved import SavedState

    from .frames import Frame, OpenLoop

_ESTIMATED_POSITION_WARNING = (
    'with resizable="approximate", the rest of this epoch may repeat some samples and omit others'
)
_INSIDE_WRAPPED_BATCH = (
    "a wrapped loader would have to continue in the middle of a batch; pass the loader itself to "
    "state.loop(), keep the global batch size with reknit.accumulation_steps(), or pass "
    'resizable="approximate" to repeat a few samples'
)
_KEPT_COUNT_WARNING = (
    "it continues after the same number of items at the new world size, which repeats or omits "
    "samples if the items are divided among the ranks"
)


class PositionTransfer:
    """Transfers the positions of loops to another world size, or keeps the job at its size.

    If the ranks have started at a size to which a position cannot be transferred, they *end the
    attempt*: they report the required size, and the call blocks until the agent kills them.

    ``LoopIterators.resume`` runs the following sequence for each loop. ``saved_frame`` is the
    position of ``loop`` in the snapshot, and ``loop.frame`` is the live position.

    1. :meth:`restrict_size_if_untransferable`.
    2. Only after a resize: :meth:`restrict_size_if_inside_batch` if the remaining samples are
       redistributed among the ranks, and otherwise :meth:`convert`.
    3. Only for the innermost loop: :meth:`position_to_load`.

    Args:
        session: Provides the ranks, and restricts the job to one world size.
        loops: A live view of the open loops, outermost first.
        warn: Called with an iterable and the reason why it may not resume exactly.
    """

    def __init__(
        self,
        session: Session,
        loops: Sequence[OpenLoop],
        warn: Callable[[object, str], None],
    ) -> None:
        self._group = session.group
        self._epoch_restriction = session.epoch_restriction
        self._loops = loops
        self._warn = warn

    def restrict_size_if_untransferable(
        self, loop: OpenLoop, saved_frame: Frame, saved: SavedState
    ) -> None:
        """Restrict the job to the saved world size if any rank cannot transfer this loop.

        This is collective. At the saved size, it returns, and resizes wait for the end of the
        epoch. At any other size, the restriction ends this attempt.
        """
        is_possible = (
            not saved_frame.is_inside_epoch
            or _transfer_method(loop, saved_frame) is not TransferMethod.NONE
        )
        if not self._group.is_true_on_all(is_possible):
            self._epoch_restriction.require(saved.world_size)

    def restrict_size_if_inside_batch(self, loop: OpenLoop, saved: SavedState) -> None:
        """End this attempt if a wrapped loader cannot continue at the right sample.

        A wrapper such as ``tqdm(loader)`` can skip only whole batches. The caller must already have
        converted ``loop.frame`` to samples. With ``resizable="approximate"``, this only warns.
        """
        if loop.wrapped is None:
            return
        is_inside_batch = loop.frame.samples_before % loop.frame.samples_per_step != 0
        if is_inside_batch and not loop.accepts_estimate:
            # Only this saved position is unusable at the new batch size. `_epoch_restriction` would
            # also defer later resizes until the epoch ends, which this loop does not need.
            resizing.require_size(saved.world_size, _INSIDE_WRAPPED_BATCH, self._group)
        if is_inside_batch or loop.wrapped.may_reorder:
            self._warn(loop.iterable, _ESTIMATED_POSITION_WARNING)

    def convert(self, loop: OpenLoop, saved_frame: Frame, saved: SavedState) -> None:
        """After a resize, update ``loop.frame`` for a loop that is not redistributed.

        For example, a framework has fetched 11 of 100 batches (``started``), and has trained on 10
        (``consumed``). The resize discards the extra batch. If the loader has 50 batches at the new
        size, ``started`` becomes 5. With ``TransferMethod.COUNT``, it becomes 10.
        """
        frame = loop.frame
        if saved_frame.fetches_ahead:
            frame.started = saved_frame.consumed
        if not frame.started or saved_frame.ended:
            return

        transfer = _transfer_method(loop, saved_frame)
        length = skipping.length(loop.iterable)
        if transfer is TransferMethod.COUNT:
            if self._may_have_different_items(loop, saved_frame, length):
                self._warn(loop.iterable, _KEPT_COUNT_WARNING)
            return

        # With `ESTIMATE`, this count is the new position. With `STATE_DICT`, the stream loads its
        # position, and the count only tracks the progress.
        lengths = saved_frame.length, length
        world_sizes = saved.world_size, self._group.size
        frame.started = resizability.convert_count(
            frame.started, lengths=lengths, world_sizes=world_sizes
        )
        frame.is_estimated = True
        if transfer is TransferMethod.ESTIMATE:
            self._warn(loop.iterable, _ESTIMATED_POSITION_WARNING)

    def position_to_load(
        self, loop: OpenLoop, saved_frame: Frame, saved_iterable: SavedIterable, *, resized: bool
    ) -> Any:
        """Return the argument for the ``load_state_dict()`` of the innermost iterable, if any.

        At the same world size, this is the saved position. After a resize, it is ``None``, unless
        the loop is inside an epoch and its position is valid at any world size.

        This is collective. All ranks take the same branch, because they must run the same loops
        with the same arguments, and have saved their frames after the same step.

        Raises:
            UsageError: If a resize needs a position that is missing or differs between the ranks.
        """
        position = None
        if not resized:
            position = saved_iterable["iterable"]
        elif (
            saved_frame.is_inside_epoch
            and _transfer_method(loop, saved_frame) is TransferMethod.STATE_DICT
        ):
            position = self._global_position(loop, saved_frame, saved_iterable)

        starts_new_epoch = position is None and not saved_frame.is_inside_epoch
        if starts_new_epoch and resizability.is_stateful_stream(loop.iterable):
            self._group.report(
                f"the {type(loop.iterable).__name__} starts a new epoch without "
                "load_state_dict(), so only its integer attributes and generators were restored"
            )
        return position

    def warn_about_idle_streams(self, items: Mapping[str, Any]) -> None:
        """After a resize, warn about each stream in ``items``, whose position was not converted.

        The caller passes only the items of the ``State`` that no open loop iterates over.
        """
        for name, item in items.items():
            # A module such as `nn.Sequential` is iterable and has a `state_dict()`, but is no
            # stream. A `GlobalPosition` is valid at any world size.
            if isinstance(item, nn.Module | resizability.GlobalPosition):
                continue
            if isinstance(item, Iterable) and resizability.is_stateful_stream(item):
                self._group.report_once(
                    f"warning: {name} has loaded a position that one rank saved at another world "
                    "size; unless that position is valid at any size, samples may be repeated or "
                    "omitted"
                )

    def resize_window(self) -> ResizeWindow:
        """Return when the open loops permit a resize.

        If all loops can be transferred, the result is ``ALWAYS``. Otherwise, it is ``NOW`` between
        the epochs of the remaining loops, and ``LATER`` inside an epoch.
        """
        restricting = [
            loop.frame
            for loop in self._loops
            if _transfer_method(loop, loop.frame) is TransferMethod.NONE
        ]
        if any(frame.is_inside_epoch for frame in restricting):
            return ResizeWindow.LATER
        return ResizeWindow.NOW if restricting else ResizeWindow.ALWAYS

    def _may_have_different_items(
        self, loop: OpenLoop, saved_frame: Frame, length: int | None
    ) -> bool:
        """Return false if the iterable is a counter or container that a resize has not changed."""
        # The end of the outermost range may change, because a resume can extend a run.
        is_extensible = loop is self._loops[0] and isinstance(loop.iterable, range)
        if saved_frame.length not in (None, length) and not is_extensible:
            return True
        if loop.frame.fingerprint != saved_frame.fingerprint:
            return True
        return not resizability.is_enumeration(loop.iterable)

    def _global_position(
        self, loop: OpenLoop, saved_frame: Frame, saved_iterable: SavedIterable
    ) -> Any:
        """Return the position after the last batch that was trained on. This is collective."""
        if saved_frame.fetches_ahead:
            position = saved_iterable.get("before_fetch")
        else:
            position = saved_iterable["iterable"]
        if position is None:
            raise UsageError(
                f"the saved state has no position of the {type(loop.iterable).__name__} that "
                "is valid at another world size; no state was lost",
                hint="resume once at the previous world size with resizable=True",
            )
        # The script may have added `resizable=True` after the save, which then had no check.
        check_equal_on_all_ranks(loop, position, self._group)
        return position


def _transfer_method(loop: OpenLoop, source: Frame) -> TransferMethod:
    """Return how ``loop`` would continue from ``source``, which is its saved or its live frame."""
    may_reorder = loop.wrapped is not None and loop.wrapped.may_reorder
    are_both_redistributable = loop.frame.is_redistributable and source.is_redistributable
    return resizability.choose_transfer(
        loop.iterable,
        loop.resizable,
        is_redistributable=are_both_redistributable and not may_reorder,
        has_dataset=loop.order.has_dataset,
        encloses_loops=loop.frame.encloses_loops,
    )
