"""Saves the position of a loop's iterable, which ``position_transfer`` converts on a resume.

A *stream* is an iterable whose items cannot be accessed by index. With ``resizable=True``, it has a
*global position*: a ``state_dict()`` that is equal on all ranks and valid at any world size.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from reknit._utils.errors import UsageError
from reknit.worker.state.checks.step_digests import of_value

from . import resizability, skipping
from .saved_values import SavedIterable

if TYPE_CHECKING:
    from reknit.worker.state.group import Group
    from reknit.worker.state.session import Session

    from .frames import OpenLoop


class IterableSaver:
    """Reads the ``state_dict()`` of a loop's iterable for a snapshot.

    Args:
        session: Provides the ranks, and knows whether they are stopping for a resize.
        loops: A live view of the open loops, outermost first.
    """

    def __init__(self, session: Session, loops: Sequence[OpenLoop]) -> None:
        self._group = session.group
        self._restriction = session.epoch_restriction
        self._loops = loops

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
            declared: The keyword arguments that were passed to ``State()``. If the iterable is one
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
            check_equal_on_all_ranks(loop, result["iterable"], self._group)
        return result


def check_equal_on_all_ranks(loop: OpenLoop, position: Any, group: Group) -> None:
    """Raise ``UsageError`` if a position differs between the ranks. This is collective."""
    if not group.are_equal_on_all([of_value(position)]):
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
