"""The public function ``reknit.lightning.attach``, and the settings that it rejects."""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from reknit._utils.errors import UsageError
from reknit.worker.integrations.auto_attach import announce
from reknit.worker.state.api import State, TrainerHandle
from reknit.worker.state.group import report
from reknit.worker.state.loops.resizability import Resizable

from . import _compat, topology
from .fit import Fit

_CALLER = "reknit.lightning.attach"
_REJECTED_CALLBACKS = {
    "BatchSizeFinder": "run the Tuner before attach, or in a separate job",
    "LearningRateFinder": "run the Tuner before attach, or in a separate job",
    "OnExceptionCheckpoint": "remove it; reknit writes a checkpoint when a job fails",
    "StochasticWeightAveraging": (
        "it replaces the schedulers during training; use WeightAveraging instead"
    ),
}

_declared_world_sizes: weakref.WeakKeyDictionary[Any, int | None] = weakref.WeakKeyDictionary()
# The Trainers that are in an attached call of `fit`.
_fitting: set[Any] = set()


def attach(
    trainer: Any, state: State | None = None, *, replay: bool = False, resizable: Resizable = False
) -> None:
    """Make each ``trainer.fit()`` survive failures, and resume at the exact batch.

    Under ``reknit run``, the model, the optimizers, the callbacks, the logged metrics and the
    position in the loader are saved to memory between optimizer steps. Under ``python`` or
    ``torchrun``, the call changes nothing. The loss and the values of ``self.log`` are passed to
    :func:`reknit.log`. A saved state takes precedence over ``ckpt_path``. After a resize,
    ``num_nodes``, ``devices``, ``accumulate_grad_batches`` and the settings that count training
    batches are converted, so that each optimizer step keeps its samples.

    Args:
        trainer: A ``Trainer`` of ``lightning.pytorch`` or ``pytorch_lightning``.
        state: Further items to save, and options such as ``snapshot_every``.
        replay: Whether a resume loads and discards the consumed batches, as in
            :meth:`reknit.State.loop`.
        resizable: How the training loader continues at another world size. See
            :meth:`reknit.State.loop`.

    Raises:
        UsageError: If the argument is not a ``Trainer``, or in ring mode. ``fit`` raises it before
            the first step if a setting is not supported.

    Example::

        trainer = lightning.Trainer(strategy="ddp", max_epochs=10)
        reknit.lightning.attach(trainer)
        trainer.fit(model, loader)
    """
    _compat.package_of(trainer)  # This rejects any object that is not a Trainer.
    handle = TrainerHandle(state, _CALLER, resizable=resizable)
    if not handle.saves:
        return

    _prepare(trainer)
    original: Callable[..., None] = trainer.fit
    # The script attaches before each call, perhaps with another State.
    if isinstance(original, _AttachedFit):
        original = original.original

    def fit(*args: Any, **kwargs: Any) -> None:
        with _attached(trainer, handle, replay=replay):
            original(*args, **kwargs)

    trainer.fit = _AttachedFit(fit, original)


def train_attached(trainer: Any, fit: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call the base class's ``fit`` for ``--attach``, and attach the Trainer if necessary."""
    if trainer in _fitting:  # The script has called `attach`.
        return fit(*args, **kwargs)

    package = _compat.package_of(trainer)
    is_local = isinstance(trainer.strategy, package.strategies.SingleDeviceStrategy)
    if is_local and int(os.environ.get("WORLD_SIZE", "1")) > 1:
        # The other ranks may not call `fit`, so they would never join the collectives.
        report("warning: --attach does not protect a single-device fit in a job with several ranks")
        return fit(*args, **kwargs)

    callbacks = package.callbacks
    for callback in trainer.callbacks:
        # The Tuner calls `fit` with these callbacks. A restart repeats its search.
        if isinstance(callback, callbacks.BatchSizeFinder | callbacks.LearningRateFinder):
            if trainer.is_global_zero:
                report(f"warning: --attach does not protect a fit with {type(callback).__name__}")
            return fit(*args, **kwargs)

    handle = TrainerHandle(None, "--attach")
    _prepare(trainer)
    announce(trainer)
    with _attached(trainer, handle, replay=False):
        return fit(*args, **kwargs)


def _prepare(trainer: Any) -> None:
    """Reject an unsupported version or strategy, and match the Trainer to the world size."""
    _compat.probe(trainer)
    _check_strategy(trainer, _compat.package_of(trainer))
    # Only the first call sees the size that the script has declared, because it replaces that size.
    _declared_world_sizes.setdefault(trainer, topology.match_world_size(trainer))


@contextmanager
def _attached(trainer: Any, handle: TrainerHandle, *, replay: bool) -> Iterator[None]:
    check = functools.partial(_check_callbacks, trainer, _compat.package_of(trainer))
    with Fit(trainer, handle, check, _declared_world_sizes[trainer], replay=replay).installed():
        _fitting.add(trainer)
        try:
            yield
        finally:
            _fitting.discard(trainer)


class _AttachedFit:
    """The replacement of ``Trainer.fit``, which another call of :func:`attach` replaces in turn."""

    def __init__(self, fit: Callable[..., None], original: Callable[..., None]) -> None:
        functools.update_wrapper(self, original)
        self._fit = fit
        self.original = original

    def __call__(self, *args: Any, **kwargs: Any) -> None:
        self._fit(*args, **kwargs)


def _check_strategy(trainer: Any, package: Any) -> None:
    strategy = trainer.strategy
    kinds = package.strategies
    supported = (kinds.DDPStrategy, kinds.ModelParallelStrategy, kinds.SingleDeviceStrategy)
    unsupported_subclasses = (kinds.DeepSpeedStrategy, kinds.XLAStrategy)
    if not isinstance(strategy, supported) or isinstance(strategy, unsupported_subclasses):
        raise UsageError(
            f"{_CALLER} does not support {type(strategy).__name__}",
            hint='use strategy="ddp", or ModelParallelStrategy with fully_shard for FSDP2',
        )
    if _compat.spawns_processes(trainer):
        raise UsageError(
            f"{_CALLER} does not support a strategy that starts processes",
            hint='use strategy="ddp"',
        )


def _check_callbacks(trainer: Any, package: Any) -> None:
    """Reject unsupported callbacks. This runs in ``fit``, which adds the module's callbacks."""
    for name, hint in _REJECTED_CALLBACKS.items():
        rejected = getattr(package.callbacks, name)
        if any(isinstance(callback, rejected) for callback in trainer.callbacks):
            raise UsageError(f"{_CALLER} does not support the callback {name}", hint=hint)
