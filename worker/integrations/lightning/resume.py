"""Returns a ``Trainer`` to the batch at which its state was saved."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler

from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.worker.state.items import random_state
from reknit.worker.state.loops import skipping
from reknit.worker.state.loops.trainer_loops import TrainerLoops

from . import _compat, batches
from .interception import intercepting
from .resizing import samples_per_batch
from .trainer_state import FitPosition, TrainerState


class FitResume:
    """Restores a ``Trainer`` in stages, between which Lightning runs the script's hooks.

    To resume at batch 40 of epoch 2, ``Fit`` calls these methods in order:

    1. :meth:`rewind_counters`, so that Lightning starts epoch 2 as if it were new.
    2. :meth:`restore_objects`, so that ``on_train_epoch_start`` sees the restored schedulers.
    3. :meth:`continue_epoch`, which opens the loader at batch 40 and restores the state again. That
       undoes the effects of the repeated hooks, such as resetting a metric.

    If the saved ``fit`` had ended, :meth:`restore_ended_fit` replaces stages 2 and 3.

    Args:
        trainer: The ``Trainer``.
        state: Holds the Trainer's saved state until the last stage.
        loops: The loops of ``State``, which restore the model, optimizers and loader.
    """

    def __init__(self, trainer: Any, state: TrainerState, loops: TrainerLoops) -> None:
        self._trainer = trainer
        self._state = state
        self._loops = loops

    @property
    def position(self) -> FitPosition:
        """The saved position. It is available once ``State`` has restored the Trainer's item."""
        position: FitPosition = self._state.saved["position"]
        return position

    def rewind_counters(self) -> None:
        """Set Lightning's counters to the start of the saved epoch, or to the end of training."""
        counters = self._state.saved["counters"]
        if not self.position["has_ended"]:
            counters = _compat.before_epoch(counters)
        _compat.load_counters(self._trainer, counters)

    def restore_ended_fit(self) -> None:
        """Restore a state that was saved after the last epoch."""
        self._restore_trainer(self._state.saved["counters"])
        if self._trainer.should_stop and not self._loops.is_skipped:
            self._loops.report(
                "no further step runs, because the saved run had ended with trainer.should_stop"
            )

    def restore_objects(self) -> None:
        """Restore the schedulers and other objects that the hooks of an epoch may read."""
        with random_state.preserved(device=None):
            self._state.load_objects()

    def continue_epoch(
        self, loader: Any, fetcher: Any, open_batches: Callable[[Any], Iterator[Any]]
    ) -> None:
        """Give Lightning an iterator over the rest of the saved epoch, and restore the state."""
        position = self.position
        counters = self._converted_counters(loader)
        sampler = prefetched_sampler(loader)
        if sampler is not None and position["sampler_epoch"] is not None:
            # After loading its own checkpoint, Lightning starts the workers before it sets the
            # sampler's epoch.
            sampler.set_epoch(position["sampler_epoch"])
        if position["has_validated"]:
            self._start_validation_workers()

        is_resized = self._loops.is_resized
        # A prefetched batch belongs to this rank's share at the saved world size.
        prefetched = () if is_resized else position["prefetched_batches"]
        rest = itertools.chain(map(batches.unpack, prefetched), open_batches(loader))
        with intercepting(self._trainer, loader, lambda _: rest):
            iter(fetcher)
        # `iter` has reset the fetcher's count. The restored counters provide the number of batches
        # that precede `rest`, so they must be loaded before that count is corrected.
        self._restore_trainer(counters)
        _compat.skip_fetched(fetcher, _compat.started_batches(self._trainer))

    def _start_validation_workers(self) -> None:
        for loader in _compat.setup_validation_loaders(self._trainer):
            if getattr(loader, "persistent_workers", False):
                # Only the first iterator of such a loader draws a seed from the global generator.
                iter(loader)

    def _converted_counters(self, loader: Any) -> dict[str, Any]:
        """Return the saved counters, in batches of the current size.

        The global batch size must be unchanged.
        """
        counters: dict[str, Any] = self._state.saved["counters"]
        position = self.position
        before = position["samples_per_batch"]
        now = samples_per_batch(self._trainer, loader)
        if not before or before == now:
            return counters

        global_batch = before * position["accumulation"]
        accumulation = self._trainer.accumulate_grad_batches
        if now * accumulation != global_batch:
            raise UsageError(
                f"the global batch size would change from {global_batch} to {now * accumulation} "
                "samples",
                hint=(
                    "restore the previous batch size and accumulation, or "
                    f"{NEW_RUN_HINT}; no state was lost"
                ),
            )
        return _compat.scale_batches(counters, numerator=before, denominator=now)

    def _restore_trainer(self, counters: dict[str, Any]) -> None:
        """Restore the Trainer, without letting its hooks advance the restored generators."""
        device = self._trainer.strategy.root_device
        accelerator = None if device.type == "cpu" else device
        with random_state.preserved(accelerator):
            self._state.load_all(counters)


def placeholder_iterator(loader: Any) -> Iterator[Any]:
    """Return an empty iterator, which Lightning holds until the resume replaces it."""
    # In the original run, `iter(loader)` drew a seed from the global generator. An empty DataLoader
    # also draws one, so the following hooks get the same random numbers as in that run.
    empty: Any = []
    if isinstance(loader, DataLoader) and loader.generator is None:
        return iter(DataLoader(empty))
    return iter(empty)


def prefetched_sampler(loader: Any) -> DistributedSampler[Any] | None:
    """Return the sampler of a loader with workers, which shuffles when its iterator is created."""
    if skipping.has_workers(loader) and isinstance(loader.sampler, DistributedSampler):
        return loader.sampler
    return None
