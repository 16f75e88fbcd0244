"""Saves the position of a loop's iterable, and converts it after a change of the world size.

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

import copy
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from torch import nn

from reknit._utils.errors import UsageError
from reknit.worker.state import restorable_sizes
from reknit.worker.state.measurements import ResizeWindow
from reknit.worker.state.verification.step_digests import of_value

from . import resizability, skipping
from .resizability import TransferMethod
from .saved_values import SavedIterable

if TYPE_CHECKING:
    from reknit.worker.state.coordinator import Coordinator
    from reknit.worker.state.saved import SavedState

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

    During training, the loops call :meth:`copy_position`, :meth:`can_save` and :meth:`save`. A
    resume makes these calls for each loop, where ``saved_frame`` is the position of ``loop`` in the
    snapshot, and ``loop.frame`` is the live one:

    1. :meth:`require_saved_size`.
    2. Only after a resize: :meth:`check_wrapper` if the remaining samples are redistributed among
       the ranks, and otherwise :meth:`convert`.
    3. Only for the innermost loop: :meth:`position_to_load`.

    Args:
        coordinator: Provides the ranks, and restricts the job to one world size.
        loops: A live view of the open loops, outermost first.
        warn: Called with an iterable and the reason why it may not resume exactly.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        loops: Sequence[OpenLoop],
        warn: Callable[[object, str], None],
    ) -> None:
        self._group = coordinator.group
        self._restriction = coordinator.epoch_restriction
        self._loops = loops
        self._warn = warn

    def copy_position(self, loop: OpenLoop) -> None:
        """Copy the position of a resizable stream before a framework prefetches a batch.

        Lightning holds batch 11 when a snapshot follows step 10. A resize discards that batch, so
        the stream must return to its position before batch 11.
        """
        if loop.frame.fetches_ahead and loop.has_global_position:
            loop.before_fetch = copy.deepcopy(loop.iterable.state_dict())

    def can_save(self, loop: OpenLoop) -> bool:
        """Return false while a resizable stream may still be at the end of its previous epoch.

        A stream may reset its position only when its first batch is requested.
        """
        if not loop.has_global_position:
            return True
        # A loop over a single batch has no later point inside its epoch at which it could save.
        return loop.frame.consumed > 0 or loop.total == 1

    def save(self, declared: Mapping[str, Any], *, collective: bool) -> SavedIterable:
        """Return the position of the innermost loop's iterable.

        Args:
            declared: The objects that were passed to ``State()``, by name. If the iterable is one
                of them, its names are saved, so that a resume does not load it prematurely.
            collective: Whether all ranks make this call. If so, they verify that the position of
                an iterable with ``resizable=True`` is equal on all of them.

        Raises:
            UsageError: If that position differs between the ranks.
        """
        loop = self._loops[-1]
        result = SavedIterable(iterable=None)
        if not skipping.saves_position(loop.iterable):
            return result

        result["iterable_names"] = [
            name for name, item in declared.items() if item is loop.iterable
        ]
        resizes_between_epochs = self._restriction.is_resizing and not loop.frame.started
        if resizes_between_epochs and resizability.is_stateful_stream(loop.iterable):
            # The position would be invalid at the new size, where a new epoch starts.
            return result

        result["iterable"] = loop.iterable.state_dict()
        result["before_fetch"] = loop.before_fetch
        if collective and loop.has_global_position and not loop.frame.ended:
            self._check_equal(loop, result["iterable"])
        return result

    def require_saved_size(self, loop: OpenLoop, saved_frame: Frame, saved: SavedState) -> None:
        """Restrict the job to the saved world size if any rank cannot transfer this loop.

        This is collective. At the saved size, it returns, and resizes wait for the end of the
        epoch. At any other size, the restriction ends this attempt.
        """
        is_possible = (
            not saved_frame.is_inside_epoch
            or _transfer_method(loop, saved_frame) is not TransferMethod.NONE
        )
        if not self._group.is_true_on_all(is_possible):
            self._restriction.require(saved.world_size)

    def check_wrapper(self, loop: OpenLoop, saved: SavedState) -> None:
        """End this attempt if a wrapped loader cannot continue at the right sample.

        A wrapper such as ``tqdm(loader)`` can skip only whole batches. The caller must already have
        converted ``loop.frame`` to samples. With ``resizable="approximate"``, this only warns.
        """
        if loop.wrapped is None:
            return
        is_inside_batch = loop.frame.samples_before % loop.frame.samples_per_step != 0
        if is_inside_batch and not loop.accepts_estimate:
            # `_restriction` is for loops that permit no resize inside an epoch. This loop permits
            # one, but the saved position does not fit the new batch size.
            restorable_sizes.require(saved.world_size, _INSIDE_WRAPPED_BATCH, self._group)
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

        lengths = saved_frame.length, length
        world_sizes = saved.world_size, self._group.size
        frame.started = resizability.convert_count(
            frame.started, lengths=lengths, world_sizes=world_sizes
        )
        frame.is_converted = True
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
        """Return when the open loops permit a resize."""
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
        self._check_equal(loop, position)
        return position

    def _check_equal(self, loop: OpenLoop, position: Any) -> None:
        if not self._group.are_equal_on_all([of_value(position)]):
            raise UsageError(
                "resizable=True declares that the state_dict() of the "
                f"{type(loop.iterable).__name__} is valid at any world size, but it differs "
                "between the ranks",
                hint=(
                    "return a global position that is equal on all ranks; otherwise, remove "
                    "resizable=True to resize only between epochs, or pass "
                    'resizable="approximate" to accept repeated or missed samples'
                ),
            )


def _transfer_method(loop: OpenLoop, source: Frame) -> TransferMethod:
    """Return how ``loop`` would continue from ``source``, which is its saved or its live frame."""
    may_reorder = loop.wrapped is not None and loop.wrapped.may_reorder
    has_batch_sizes = loop.frame.is_redistributable and source.is_redistributable
    return resizability.choose_transfer(
        loop.iterable,
        loop.resizable,
        is_redistributable=has_batch_sizes and not may_reorder,
        has_dataset=loop.order.has_dataset,
        encloses_loops=loop.frame.encloses_loops,
    )
