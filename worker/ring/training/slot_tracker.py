"""Tracks the micro-batch that the script is computing, so that a failure report can name it."""

from __future__ import annotations


class SlotTracker:
    """Records the current *slot*, which is the index of a micro-batch within its step.

    For slot 2, the possible states are::

        The script is         After                        current  failed_slot  samples
        in a micro-batch      enter_slot(2, ids)           2        2            ids
        between two of them   leave_slot()                 None     None         ()
        past an early exit    abandon_slot()               None     2            ids
        in ring.evaluate      reset_failure_context(ids)   None     None         ids
        past ring.evaluate    clear_samples()              None     None         ()

    A slot is *abandoned* if the script iterates over a complete step again, as L-BFGS does, and
    exits that loop early. A generator cannot distinguish a ``break`` from an exception, so the slot
    is remembered until :meth:`reset_failure_context`, which also follows each step.

    Attributes:
        current: The slot that the script is computing, or None between micro-batches.
        samples: The sample IDs to name in a failure report.
    """

    def __init__(self) -> None:
        self.current: int | None = None
        self.samples: tuple[int, ...] = ()
        self._abandoned_slot: int | None = None

    def enter_slot(self, slot: int, samples: tuple[int, ...]) -> None:
        """Record that a micro-batch is being fetched or computed."""
        self.samples = samples
        self.current = slot

    @property
    def failed_slot(self) -> int | None:
        """The slot to name in the report of an exception that the script has raised, if any."""
        if self.current is not None:
            return self.current
        return self._abandoned_slot

    def reset_failure_context(self, samples: tuple[int, ...] = ()) -> None:
        """Attribute later exceptions to ``samples`` instead of an earlier micro-batch."""
        self._abandoned_slot = None
        self.samples = samples

    def clear_samples(self) -> None:
        """Stop attributing exceptions to the samples of an evaluation."""
        self.samples = ()

    def leave_slot(self) -> None:
        """Record that the script is no longer computing a micro-batch."""
        self.current = None
        self.samples = ()

    def abandon_slot(self) -> None:
        """Leave the current slot, if any, but still attribute an exception to it."""
        self._abandoned_slot = self.current
        self.current = None
