"""Connects the training loop of a ``Trainer`` to the loops of ``State``."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from accelerate import skip_first_batches
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from reknit._utils.errors import UsageError
from reknit.worker.integrations.auto_attach import announce
from reknit.worker.integrations.own_checkpoints import RequestedCheckpoint
from reknit.worker.process.metrics import log_scalars
from reknit.worker.state.api import State, TrainerHandle
from reknit.worker.state.loops.resizability import Resizable

from . import _compat, resizing, settings
from .training import RESUME_ARGUMENT, Training


def attach(
    trainer: Trainer,
    state: State | None = None,
    *,
    replay: bool = False,
    resizable: Resizable = False,
) -> None:
    """Save a Trainer's state between steps, and continue at the same batch after a restart.

    Call it before ``trainer.train()``. Under ``python`` or ``torchrun``, it changes nothing. It
    saves the model, the optimizer, the scheduler, the gradient scaler, the random generators, the
    position in the data, the Trainer's logs and running losses, and each callback that is an
    ``ExportableState`` or has ``state_dict()``. It also saves the Trainer's further modules and
    optimizers, and TRL's buffered generations. A saved state takes precedence over
    ``resume_from_checkpoint``. The numbers that the Trainer logs are passed to :func:`reknit.log`.
    After a resize, ``gradient_accumulation_steps`` is changed during ``train()``, so that the
    global batch stays the same.

    Args:
        trainer: A ``transformers.Trainer``, or a subclass that keeps its training loop.
        state: Further items, and options such as ``snapshot_every``. A step is an optimizer step.
        replay: Whether a resume loads the consumed batches again. See :meth:`reknit.State.loop`.
        resizable: How the training loader continues at another world size. See
            :meth:`reknit.State.loop`.

    Raises:
        UsageError: If the arguments have the wrong types, if a setting or the version of
            transformers is not supported, or in ring mode. During ``train()``, if the script has
            changed the global batch size of the saved run.

    Example::

        trainer = Trainer(model=model, args=args, train_dataset=dataset)
        reknit.transformers.attach(trainer)
        trainer.train()
    """
    if not isinstance(trainer, Trainer):
        raise UsageError(
            "reknit.transformers.attach expects a transformers.Trainer, not a "
            f"{type(trainer).__name__}"
        )
    handle = TrainerHandle(state, "reknit.transformers.attach", resizable=resizable)
    if not handle.saves:
        return
    attachment = _find_attachment(trainer) or _add_attachment(trainer, handle)
    if attachment.is_explicit:
        raise UsageError(
            "reknit.transformers.attach was called twice for this Trainer",
            hint="remove the second call; the first one applies to every call of train()",
        )
    attachment.make_explicit(handle, replay=replay)


def train_attached(
    trainer: Trainer, train: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call the base class's ``train`` for ``--attach``, and attach the Trainer if necessary."""
    attachment = _find_attachment(trainer)
    if attachment is None:
        attachment = _add_attachment(trainer, TrainerHandle(None, "--attach"))
        announce(trainer)
    return attachment.train(train, *args, **kwargs)


def _find_attachment(trainer: Trainer) -> _Attachment | None:
    callbacks = trainer.callback_handler.callbacks
    return next((callback for callback in callbacks if isinstance(callback, _Attachment)), None)


def _add_attachment(trainer: Trainer, handle: TrainerHandle) -> _Attachment:
    _compat.check_versions()
    _compat.probe_methods()
    _compat.probe_generation_buffers(trainer)
    settings.reject_unsupported(trainer)
    attachment = _Attachment(trainer, handle)
    # It comes first, so that the other callbacks see the restored step, as they do when the Trainer
    # itself resumes.
    trainer.callback_handler.callbacks.insert(0, attachment)
    return attachment


class _Attachment(TrainerCallback):  # type: ignore[misc]
    """The callback, and the wrappers around the Trainer's methods.

    Each ``trainer.train()`` calls the methods in this order::

        train                       Withholds the Trainer's checkpoint if a saved state exists.
        _adapt_accumulation         Adapts the accumulation to the world size.
        on_train_begin              Creates the Training, to which the later methods delegate.
        for each epoch:
            on_epoch_begin          Starts the epoch in State.
            _run_epoch              Chooses the epoch's number and first batch.
                _get_batch_samples  Runs before each step, and counts the previous one.
        _finish                     Saves the final state.
    """

    def __init__(self, trainer: Any, handle: TrainerHandle) -> None:
        # Whether the script has called `attach`, as opposed to the user passing `--attach`.
        self.is_explicit = False
        self._is_training = False
        self._trainer = trainer
        self._handle = handle
        self._replay = False
        self._requested_checkpoint = RequestedCheckpoint(RESUME_ARGUMENT, None, is_withheld=False)
        self._latest_training: Training | None = None
        # Only the Trainer's first computation of its steps in `train()` adapts the accumulation.
        self._must_adapt = False
        # These undo changes to the script's arguments, which a later training may use again.
        self._until_first_epoch = ExitStack()
        self._until_train_ends = ExitStack()

        self._original_get_batch_samples = trainer.get_batch_samples
        self._skip_batches = getattr(trainer, "get_resumed_dataloader", skip_first_batches)
        self._wrap_methods()

    @property
    def _training(self) -> Training:
        assert self._latest_training is not None
        return self._latest_training

    def _wrap_methods(self) -> None:
        trainer = self._trainer
        trainer.get_batch_samples = self._get_batch_samples
        # `State` and `Training` skip the consumed batches, so the Trainer must not.
        trainer.get_resumed_dataloader = lambda loader, _: loader
        trainer.set_initial_training_values = functools.partial(
            self._adapt_accumulation, trainer.set_initial_training_values
        )
        _compat.wrap_epoch(trainer, self._run_epoch)
        _compat.before_finalizing(trainer, self._finish)

    def make_explicit(self, handle: TrainerHandle, *, replay: bool) -> None:
        """Use the script's ``State`` and options in each later call of ``trainer.train()``."""
        self.is_explicit = True
        self._handle = handle
        self._replay = replay
        train = functools.partial(self.train, self._trainer.train)
        self._trainer.train = functools.update_wrapper(train, self._trainer.train)

    def train(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Keep the Trainer from loading its own checkpoint if reknit has a saved state."""
        if self._is_training:  # Both `attach` and `--attach` have wrapped this call.
            return original(*args, **kwargs)

        is_positional = bool(args) and _takes_checkpoint_first(original)
        value = args[0] if is_positional else kwargs.get(RESUME_ARGUMENT)
        path = value
        if value is True:
            output_dir = self._trainer.args.output_dir
            path = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None

        has_saved_state = self._handle.prepare()
        self._requested_checkpoint = RequestedCheckpoint.from_argument(
            RESUME_ARGUMENT, path, is_withheld=has_saved_state
        )
        if has_saved_state:
            if is_positional:
                args = (None, *args[1:])
            elif value:
                kwargs[RESUME_ARGUMENT] = None

        self._must_adapt = True
        self._is_training = True
        try:
            with self._until_train_ends, self._until_first_epoch:
                return original(*args, **kwargs)
        finally:
            self._is_training = False
            self._must_adapt = False

    def _adapt_accumulation(
        self, original: Callable[..., Any], args: Any, dataloader: Any, *rest: Any, **kwargs: Any
    ) -> Any:
        """Adapt the accumulation to the world size before the Trainer computes its steps."""
        if self._must_adapt:  # The script may also call this method itself.
            self._must_adapt = False
            accumulation = args.gradient_accumulation_steps
            dataloader = resizing.keep_global_batch(self._trainer, dataloader, self._handle)
            if args.gradient_accumulation_steps != accumulation:
                self._until_train_ends.callback(
                    setattr, args, "gradient_accumulation_steps", accumulation
                )
        return original(args, dataloader, *rest, **kwargs)

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        _compat.probe_attributes(self._trainer)
        self._latest_training = Training(
            self._trainer,
            self._handle,
            self._requested_checkpoint,
            self._skip_batches,
            replay=self._replay,
        )
        rotation = _compat.wrapped_rotation(self._training.rotation.rotate)
        self._until_train_ends.enter_context(rotation)
        if self._training.resumes and args.eval_on_start:
            self._until_first_epoch.callback(setattr, args, "eval_on_start", args.eval_on_start)
            args.eval_on_start = False  # That evaluation has preceded the first snapshot.

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        self._until_first_epoch.close()
        self._training.before_epoch()

    def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        log_scalars(logs)

    def on_save(self, *_: Any, **__: Any) -> None:
        if self._latest_training is not None:
            self._latest_training.mark_save()

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        # Unlike a save, an evaluation always involves all ranks. It may also precede `train()`.
        if self._latest_training is not None:
            self._latest_training.mark_irregular()

    def _run_epoch(self, epoch: _compat.Epoch, original: Callable[[_compat.Epoch], object]) -> None:
        self._training.run_epoch(epoch, original)

    def _get_batch_samples(self, _: object, *args: Any, **kwargs: Any) -> Any:
        """Fetch from the iterator that ``State`` tracks, instead of the Trainer's iterator."""
        batches = self._training.start_step()
        return self._original_get_batch_samples(batches, *args, **kwargs)

    def _finish(self, start_time: float) -> float:
        return self._training.finish(start_time)


def _takes_checkpoint_first(train: Callable[..., Any]) -> bool:
    """Return whether ``train``, which a subclass may override, takes the checkpoint first."""
    parameters = list(inspect.signature(train).parameters.values())
    if not parameters:
        return False
    first = parameters[0]
    return first.name == RESUME_ARGUMENT or first.kind is first.VAR_POSITIONAL
