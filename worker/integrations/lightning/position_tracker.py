"""Tracks the position of a ``fit`` in its training loader."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit._utils.errors import StateError

from . import _compat, batches
from .resizing import samples_per_batch
from .resume import prefetched_sampler
from .trainer_state import FitPosition


class PositionTracker:
    """Collects the ``FitPosition`` that each snapshot saves, and that ``FitResume`` restores."""

    def __init__(self, trainer: Any, warn: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._warn = warn
        # Lightning's data fetcher, or `None` before the first epoch.
        self._fetcher: Any = None
        self._samples_per_batch = 0
        # The sampler's epoch when the loader was opened. See `prefetched_sampler`.
        self._sampler_epoch: int | None = None

    @property
    def has_started_batches(self) -> bool:
        """Whether this ``fit`` has reached the batches of any epoch."""
        return self._fetcher is not None

    def record_fetcher(self, fetcher: Any) -> None:
        """Record the data fetcher with which Lightning starts the batches of an epoch."""
        self._fetcher = fetcher

    def record_loader(self, loader: Any) -> None:
        """Record the settings of a loader that is about to be opened."""
        self._samples_per_batch = samples_per_batch(self._trainer, loader)
        sampler = prefetched_sampler(loader)
        self._sampler_epoch = None if sampler is None else sampler.epoch

    def position(self, initial_path: str | None, *, has_ended: bool) -> FitPosition:
        """Return the current position.

        A ``fit`` without any batches is also saved as ended, because it has no loader to resume.
        """
        is_in_epochs = self.has_started_batches and not has_ended
        prefetched = _compat.prefetched_batches(self._fetcher) if is_in_epochs else None
        return {
            "has_ended": not is_in_epochs,
            "sampler_epoch": self._sampler_epoch,
            "initial_path": initial_path,
            "prefetched_batches": [self._pack_batch(batch) for batch in prefetched or ()],
            "samples_per_batch": self._samples_per_batch,
            "accumulation": self._trainer.accumulate_grad_batches,
            "has_validated": _compat.has_validated(self._trainer),
        }

    def _pack_batch(self, batch: Any) -> tuple[Any, ...]:
        packed = batches.pack(batch)
        try:
            batches.check_classes(packed)
        except StateError as error:
            # An error here would end a job that may never have to resume.
            self._warn(f"{error}; {error.hint}")
        return packed
